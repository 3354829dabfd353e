"""Warn of limited certificates and external CAs that expire soon.

The coordinator never sees most certificates, so `fleetfed keys publish` sends their dates from the key directory.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.shared.trust.expiry import NOTICE, Expiry
from fleetfed.shared.trust.verifier import Verifier
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.messages import Presence

_DOCUMENT: Final = "expiries"
_NAMED: Final = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class _SavedExpiries:
    dates: tuple[Expiry, ...] = ()


def save_expiries(store: CoordinatorStore, dates: tuple[Expiry, ...]) -> None:
    """Replace the published dates."""
    store.put_document(_DOCUMENT, codec.encode(_SavedExpiries(dates=dates)))


def expiry_warnings(
    store: CoordinatorStore, verifier: Verifier, gateways: Mapping[str, Presence], *, now: int
) -> list[str]:
    """Return warnings for the published dates, and for the certificates that the direct ``gateways`` use."""
    saved = store.decoded_document(_DOCUMENT, _SavedExpiries, what="list of expiry dates") or _SavedExpiries()
    used = (Expiry(name=name, at=each.until, serial=each.serial) for name, each in gateways.items() if each.until)
    due = (each for each in {*saved.dates, *used} if each.at - now <= NOTICE and not verifier.is_revoked(each.serial))
    found = [each.warning(now) for each in sorted(due, key=lambda each: (each.at, each.name))]
    if len(found) > _NAMED:
        found[_NAMED:] = ["more certificates expire soon; `fleetfed keys status` lists them all"]
    return found
