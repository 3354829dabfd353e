"""Client selection, derived from the plan itself so that every tier computes the same result.

A gateway with more devices than one sum holds *narrows* the selection for its subtree: it puts a lower fraction in
front of the signed plan. That needs no signature, because it can only keep devices from training, as anybody can who
withholds the plan.

A masked sum needs a cohort. If the fraction f selects too few at a site, its gateway uses the larger fraction t that
selects a cohort, but only in a share f / t of the rounds. Each device thus keeps the probability f. The plan's hash
decides which rounds these are (`site_limit`), so devices and the coordinator can check it.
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
_NARROWED = struct.Struct("<4sdd")
_MAGIC = b"FFN1"
_FILL = 0.9
"""Part of a crowded round's room that is given away. The rest is for devices that connect while it is open."""
SPARE = 1
"""Devices that a site selects beyond its cohort, so that one failure does not void the other updates."""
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
    room = plan.quorum.cohort_cap
    fraction = plan.eligibility.fraction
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


def site_limit(plan: Plan, plan_hash: Digest, site: str) -> float:
    """Return the largest fraction that a site may use in this round."""
    if plan.secure is None:
        return plan.eligibility.fraction
    # No device's id contains a slash, so this draw is independent of theirs.
    return min(1.0, plan.eligibility.fraction * _SPAN / (_draw(plan_hash, f"/{site}") + 1))


def site_fraction(
    plan: Plan, plan_hash: Digest, site: str, *, ready: Mapping[str, str], others: Mapping[str, str]
) -> float:
    """Return the fraction that selects a cohort at a site, or 0 if the site invites nobody.

    Args:
        plan, plan_hash: The plan, narrowed as the tier above did, and its header hash.
        site: The site's id.
        ready: The owner of each device that can train now. An unknown owner is given as a unique value.
        others: The same for devices that may become ready before the deadline.
    """
    fraction = plan.eligibility.fraction
    secure = plan.secure
    if secure is None:
        return fraction
    for owners in (ready, {**ready, **others}):
        if len(owners) >= secure.minimum_cohort and len(set(owners.values())) >= secure.minimum_owners:
            break
    else:
        return 0.0
    if fraction >= 1:
        return fraction
    wanted = min(secure.minimum_cohort + SPARE, plan.quorum.cohort_cap)
    needed = 1.0
    found = set[str]()
    for count, (draw, owner) in enumerate(sorted((_draw(plan_hash, name), owner) for name, owner in owners.items())):
        if count >= wanted and len(found) >= secure.minimum_owners:
            needed = math.nextafter(draw / _SPAN, 0)
            break
        found.add(owner)
    return max(fraction, needed) if needed <= site_limit(plan, plan_hash, site) else 0.0


def inviting(plan: Plan, fraction: float | None) -> Plan:
    """Return the plan as it applies to the devices of a site with this fraction; unchanged for None."""
    return plan if fraction is None else replace(plan, eligibility=replace(plan.eligibility, fraction=fraction))


def narrow(plan: Plan, fraction: float) -> Plan:
    """Return the plan, narrowed to select at most ``fraction`` of the devices."""
    before = plan.eligibility.fraction
    if fraction >= before:
        return plan
    quorum = replace(plan.quorum, share=min(1.0, plan.quorum.share * before / fraction))
    return replace(inviting(plan, fraction), quorum=quorum)


def with_fraction(payload: bytes, below: float, own: float) -> bytes:
    """Return a signed plan behind the fractions for the gateways below a site, and for the site's own devices."""
    return _NARROWED.pack(_MAGIC, below, own) + split_fraction(payload)[0]


def split_fraction(payload: bytes) -> tuple[bytes, float, float | None]:
    """Return the signed message on the plan's topic, and the fractions of `with_fraction`; 1 and None without them.

    Raises:
        RemoteProtocolError: `MALFORMED`.
    """
    if not payload.startswith(_MAGIC):
        return payload, 1.0, None
    below, own = _NARROWED.unpack_from(payload)[1:] if len(payload) > _NARROWED.size else (math.nan, math.nan)
    if not (0 < below <= 1 and 0 <= own <= 1):
        detail = f"the selection fractions must be in (0, 1] and [0, 1], not {below} and {own}"
        raise RemoteProtocolError(RejectReason.MALFORMED, detail)
    return payload[_NARROWED.size :], below, own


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


def release_for(releases: Iterable[Release], device: str, *, site: str, labels: Mapping[str, str]) -> Release | None:
    """Return the first of a manifest's releases that is for ``device``; None if there is none."""
    for release in releases:
        if not release.is_canary or is_for(release, device, site=site, labels=labels):
            return release
    return None


def check_invited(plan: Digest, device: str, eligibility: Eligibility, quarantined: Container[str]) -> None:
    """Reject a device that a round does not invite; arguments as for `is_invited`.

    Raises:
        RemoteProtocolError: `QUARANTINED` or `NOT_SELECTED`.
    """
    if device in quarantined:
        raise RemoteProtocolError(RejectReason.QUARANTINED, f"{device} is quarantined")
    if not is_selected(plan, device, eligibility.fraction):
        raise RemoteProtocolError(RejectReason.NOT_SELECTED, f"{device} was not selected for this round")
