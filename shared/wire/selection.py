"""Client selection, derived from the plan itself so that every tier computes the same result.

A gateway with more devices than one sum holds *narrows* the selection for its subtree: it puts a lower fraction in
front of the signed plan. That needs no signature, because it can only keep devices from training, as anybody can who
withholds the plan. The narrower selection is a part of the signed one, which is all that the coordinator checks.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Container, Iterable, Mapping
from dataclasses import replace

from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.wire.envelope import Digest, digest
from fleetfed.shared.wire.messages import Eligibility, Plan, Release

_SPAN = 2**64
_NARROWED = struct.Struct("<4sd")
_MAGIC = b"FFN1"
_FILL = 0.9
"""Part of a crowded round's room that is given away. The rest is for devices that connect while it is open."""
_DEVIATIONS = 4
"""Standard deviations that a random number of devices stays below the room: one round in 30,000 exceeds it."""


def is_selected(plan: Digest, device: str, fraction: float) -> bool:
    """Return whether the plan's fraction selects ``device``.

    Args:
        plan: header hash of the plan, which covers its nonce.
        device: the device's id.
        fraction: probability, 0 to 1; 1 selects everybody.
    """
    return _draw(plan, device) < fraction * _SPAN


def _draw(plan: Digest, device: str) -> int:
    return int.from_bytes(digest(b"ff-select" + plan + device.encode())[:8], "little")


def fraction_with_room(plan: Plan, plan_hash: Digest, *, devices: Iterable[str], others: int) -> float:
    """Return the fraction that selects no more devices than one sum holds; the plan's own if that does.

    Args:
        plan: The plan, narrowed as the tier above did.
        plan_hash: The header hash of the plan.
        devices: The ids of the devices that could send an update to this gateway and are not quarantined.
        others: The number of such devices below other gateways, whose ids are not known.
    """
    room, fraction = plan.quorum.cohort_cap, plan.eligibility.fraction
    needed = max(plan.quorum.minimum, plan.fewest_per_site)
    draws = sorted(_draw(plan_hash, each) for each in devices)
    count = len(draws) + others
    if count <= room:
        return fraction
    if others:
        mean = max(room - _DEVIATIONS * math.sqrt(room * (1 - room / count)), room / 2, min(needed, room))
        return min(fraction, mean / count)
    if draws[room] >= fraction * _SPAN:
        return fraction
    selected = min(room, max(math.ceil(_FILL * room), needed))
    return (draws[selected - 1] + draws[selected]) / 2 / _SPAN


def narrow(plan: Plan, fraction: float) -> Plan:
    """Return the plan, narrowed to select at most ``fraction`` of the devices."""
    before = plan.eligibility.fraction
    if fraction >= before:
        return plan
    quorum = replace(plan.quorum, share=min(1.0, plan.quorum.share * before / fraction))
    return replace(plan, eligibility=replace(plan.eligibility, fraction=fraction), quorum=quorum)


def with_fraction(payload: bytes, fraction: float) -> bytes:
    """Return the payload of the plan's topic with a narrower fraction in front of the signed plan."""
    return _NARROWED.pack(_MAGIC, fraction) + split_fraction(payload)[0]


def split_fraction(payload: bytes) -> tuple[bytes, float]:
    """Return the signed message on the plan's topic, and the fraction that a gateway narrowed it to; 1 for none.

    Raises:
        RemoteProtocolError: `MALFORMED`.
    """
    if not payload.startswith(_MAGIC):
        return payload, 1.0
    fraction = _NARROWED.unpack_from(payload)[1] if len(payload) > _NARROWED.size else math.nan
    if not 0 < fraction <= 1:
        raise RemoteProtocolError(RejectReason.MALFORMED, f"the selection fraction must be in (0, 1], not {fraction}")
    return payload[_NARROWED.size :], fraction


def is_invited(plan: Digest, device: str, eligibility: Eligibility, quarantined: Container[str]) -> bool:
    """Return whether a round invites ``device``: it is selected, and not quarantined.

    Args:
        plan: header hash of the plan.
        device: the device's id.
        eligibility: the plan's eligibility rules.
        quarantined: the devices on the plan's quarantine list.
    """
    return device not in quarantined and is_selected(plan, device, eligibility.fraction)


def is_for(release: Release, device: str, *, site: str, labels: Mapping[str, str]) -> bool:
    """Return whether applications on ``device`` use this release."""
    return (
        (not release.sites or site in release.sites)
        and release.labels.items() <= labels.items()
        and is_selected(Digest(release.sha256), device, release.fraction)
    )


def check_invited(plan: Digest, device: str, eligibility: Eligibility, quarantined: Container[str]) -> None:
    """Reject a device that a round does not invite; arguments as for `is_invited`.

    Raises:
        RemoteProtocolError: `QUARANTINED` or `NOT_SELECTED`.
    """
    if device in quarantined:
        raise RemoteProtocolError(RejectReason.QUARANTINED, f"{device} is quarantined")
    if not is_selected(plan, device, eligibility.fraction):
        raise RemoteProtocolError(RejectReason.NOT_SELECTED, f"{device} was not selected for this round")
