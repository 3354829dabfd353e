"""Client selection, derived from the plan itself so that every tier computes the same result.

A gateway with more devices than one sum holds *narrows* the selection for its subtree: it puts a lower fraction in
front of the signed plan. That needs no signature, because it can only keep devices from training, which anybody could
do by withholding the plan.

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

_DRAW_RANGE = 2**64
_FRACTIONS_STRUCT = struct.Struct("<4sdd")
_MAGIC = b"FFN1"
_SELECTED_FRACTION_OF_CAPACITY = 0.9
"""A round with too many devices selects this fraction of its capacity. The rest is for devices that connect while it is
open."""
SPARE_DEVICES = 1
"""A site selects this many devices beyond its cohort, so that one failure does not void the other updates."""
_CAPACITY_MARGIN_SIGMAS = 4
"""The expected number of devices stays this many standard deviations below the capacity. One round in 30,000 then
exceeds it."""


def is_selected(plan: Digest, device: str, fraction: float) -> bool:
    """Return whether the plan's fraction selects ``device``.

    Args:
        plan: header hash of the plan, which covers its nonce.
        device: the device's id.
        fraction: probability, 0 to 1; 1 selects everybody.
    """
    return _draw(plan, device) < fraction * _DRAW_RANGE


def _draw(plan: Digest, device: str) -> int:
    return int.from_bytes(digest(b"ff-select" + plan + device.encode())[:8], "little")


def fraction_within_capacity(plan: Plan, plan_hash: Digest, *, devices: Iterable[str], others: int) -> float:
    """Return the fraction that selects no more devices than fit into one sum; at most the plan's fraction.

    Args:
        plan: The plan, as narrowed upstream.
        plan_hash: The header hash of the plan.
        devices: The ids of the devices that could send an update to this gateway and are not quarantined.
        others: The number of such devices at child gateways, whose ids are not known.
    """
    capacity = plan.quorum.cohort_cap
    fraction = plan.eligibility.fraction
    needed = max(plan.quorum.minimum, plan.fewest_per_site)
    draws = sorted(_draw(plan_hash, device) for device in devices)
    count = len(draws) + others
    if count <= capacity:
        return fraction
    if others:
        mean = max(
            capacity - _CAPACITY_MARGIN_SIGMAS * math.sqrt(capacity * (1 - capacity / count)),
            capacity / 2,
            min(needed, capacity),
        )
        return min(fraction, mean / count)
    if draws[capacity] >= fraction * _DRAW_RANGE:
        return fraction
    selected = min(capacity, max(math.ceil(_SELECTED_FRACTION_OF_CAPACITY * capacity), needed))
    return (draws[selected - 1] + draws[selected]) / 2 / _DRAW_RANGE


def site_limit(plan: Plan, plan_hash: Digest, site: str) -> float:
    """Return the largest fraction that a site may use in this round."""
    if plan.secure is None:
        return plan.eligibility.fraction
    # No device's id contains a slash, so this draw is independent of the devices' draws.
    return min(1.0, plan.eligibility.fraction * _DRAW_RANGE / (_draw(plan_hash, f"/{site}") + 1))


def site_fraction(
    plan: Plan, plan_hash: Digest, site: str, *, ready: Mapping[str, str], others: Mapping[str, str]
) -> float:
    """Return the fraction that selects a cohort at a site, or 0 if the site invites nobody.

    Args:
        plan, plan_hash: The plan, as narrowed upstream, and its header hash.
        site: The site's id.
        ready: The owner of each device that can train now. An unknown owner is given as a unique value.
        others: The owner of each device that may become ready before the deadline.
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
    target_count = min(secure.minimum_cohort + SPARE_DEVICES, plan.quorum.cohort_cap)
    needed = 1.0
    selected_owners = set[str]()
    for count, (draw, owner) in enumerate(sorted((_draw(plan_hash, name), owner) for name, owner in owners.items())):
        if count >= target_count and len(selected_owners) >= secure.minimum_owners:
            needed = math.nextafter(draw / _DRAW_RANGE, 0)
            break
        selected_owners.add(owner)
    return max(fraction, needed) if needed <= site_limit(plan, plan_hash, site) else 0.0


def with_site_fraction(plan: Plan, fraction: float | None) -> Plan:
    """Return the plan as it applies to the devices of a site with this fraction; unchanged for None."""
    return plan if fraction is None else replace(plan, eligibility=replace(plan.eligibility, fraction=fraction))


def narrow(plan: Plan, fraction: float) -> Plan:
    """Return the plan, narrowed to select at most ``fraction`` of the devices."""
    before = plan.eligibility.fraction
    if fraction >= before:
        return plan
    quorum = replace(plan.quorum, share=min(1.0, plan.quorum.share * before / fraction))
    return replace(with_site_fraction(plan, fraction), quorum=quorum)


def with_fraction(payload: bytes, below_fraction: float, own_fraction: float) -> bytes:
    """Prefix a signed plan with the fractions for a site's child gateways and for its own devices."""
    return _FRACTIONS_STRUCT.pack(_MAGIC, below_fraction, own_fraction) + split_fraction(payload)[0]


def split_fraction(payload: bytes) -> tuple[bytes, float, float | None]:
    """Return the signed message on the plan's topic, and the fractions of `with_fraction`; 1 and None without them.

    Raises:
        RemoteProtocolError: `MALFORMED`.
    """
    if not payload.startswith(_MAGIC):
        return payload, 1.0, None
    below_fraction, own_fraction = (
        _FRACTIONS_STRUCT.unpack_from(payload)[1:] if len(payload) > _FRACTIONS_STRUCT.size else (math.nan, math.nan)
    )
    if not (0 < below_fraction <= 1 and 0 <= own_fraction <= 1):
        detail = f"the selection fractions must be in (0, 1] and [0, 1], not {below_fraction} and {own_fraction}"
        raise RemoteProtocolError(RejectReason.MALFORMED, detail)
    return payload[_FRACTIONS_STRUCT.size :], below_fraction, own_fraction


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
        and is_selected(Digest(release.sample or release.sha256), device, release.fraction)
    )


def release_for(releases: Iterable[Release], device: str, *, site: str, labels: Mapping[str, str]) -> Release | None:
    """Return the first of a manifest's releases that is for ``device``; None if there is none."""
    for release in releases:
        if not release.is_canary or is_for(release, device, site=site, labels=labels):
            return release
    return None


def last_decided(releases: Iterable[Release]) -> int:
    """Return the time of the latest decision among a manifest's releases, in unix milliseconds; 0 for none."""
    return max((release.decided for release in releases), default=0)


def check_invited(plan: Digest, device: str, eligibility: Eligibility, quarantined: Container[str]) -> None:
    """Reject a device that a round does not invite; arguments as for `is_invited`.

    Raises:
        RemoteProtocolError: `QUARANTINED` or `NOT_SELECTED`.
    """
    if device in quarantined:
        raise RemoteProtocolError(RejectReason.QUARANTINED, f"{device} is quarantined")
    if not is_selected(plan, device, eligibility.fraction):
        raise RemoteProtocolError(RejectReason.NOT_SELECTED, f"{device} was not selected for this round")
