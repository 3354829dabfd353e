"""Warn about time-limited certificates and external CAs that expire soon.

The coordinator never sees most certificates, so `fleetfed keys publish` sends their dates from the key directory.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.trust.expiry import EXPIRY_NOTICE_MS, Expiry
from fleetfed.shared.trust.verifier import Verifier
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.messages import Presence

_EXPIRIES_DOCUMENT: Final = "expiries"
_MAX_EXPIRY_WARNINGS: Final = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class _SavedExpiries:
    dates: tuple[Expiry, ...] = ()


def save_expiries(store: CoordinatorStore, dates: tuple[Expiry, ...]) -> None:
    """Replace the published dates."""
    store.put_document(_EXPIRIES_DOCUMENT, codec.encode(_SavedExpiries(dates=dates)))


def expiry_warnings(
    store: CoordinatorStore, verifier: Verifier, gateways: Mapping[str, Presence], *, now: Milliseconds
) -> list[str]:
    """Return warnings for the published dates, and for the certificates that the direct ``gateways`` use."""
    saved = (
        store.decoded_document(_EXPIRIES_DOCUMENT, _SavedExpiries, description="list of expiry dates")
        or _SavedExpiries()
    )
    in_use = (
        Expiry(name=name, at=presence.until, serial=presence.serial)
        for name, presence in gateways.items()
        if presence.until
    )
    due = (
        expiry
        for expiry in {*saved.dates, *in_use}
        if expiry.at - now <= EXPIRY_NOTICE_MS and not verifier.is_revoked(expiry.serial)
    )
    warnings = [expiry.warning(now) for expiry in sorted(due, key=lambda expiry: (expiry.at, expiry.name))]
    if len(warnings) > _MAX_EXPIRY_WARNINGS:
        warnings[_MAX_EXPIRY_WARNINGS:] = ["more certificates expire soon; `fleetfed keys status` lists them all"]
    return warnings
