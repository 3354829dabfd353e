"""Decide which of a site's devices a round invites. No I/O."""

from __future__ import annotations

from dataclasses import replace

from fleetfed.gateway import events as ev
from fleetfed.gateway.members.site import Members
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.wire.messages import MemberState
from fleetfed.shared.wire.selection import (
    fraction_within_capacity,
    narrow,
    site_fraction,
    split_fraction,
    with_fraction,
    with_site_fraction,
)


def plan_for_site(
    event: ev.UpstreamPlanArrived, site: str, members: Members, now: Milliseconds
) -> ev.UpstreamPlanArrived:
    """Return the plan with its selection fraction adjusted to keep the site's cohort within its size limits."""
    devices, child_device_count = members.candidates(event.plan.eligibility.labels)
    devices = [name for name in devices if name not in event.quarantined]
    max_fraction = fraction_within_capacity(event.plan, event.hash, devices=devices, others=child_device_count)
    plan = narrow(event.plan, max_fraction)
    is_narrowed = plan is not event.plan

    ready: dict[str, str] = {}
    not_ready: dict[str, str] = {}
    for name, device in members.available(plan, now).items():
        if name in event.quarantined:
            continue
        owner = name if device.owner is None else device.owner
        if device.state is MemberState.READY:
            ready[name] = owner
        else:
            not_ready[name] = owner

    if is_narrowed and not child_device_count:
        # The site has too many devices, so the fraction need not be raised to reach the minimum cohort.
        own_fraction = max_fraction
    else:
        own_fraction = site_fraction(plan, event.hash, site, ready=ready, others=not_ready)

    raw, subtree_fraction, _ = split_fraction(event.raw)
    if is_narrowed:
        subtree_fraction = max_fraction
    if subtree_fraction != 1 or own_fraction != max_fraction:
        raw = with_fraction(raw, subtree_fraction, own_fraction)
    return replace(event, plan=with_site_fraction(plan, own_fraction), raw=raw)
