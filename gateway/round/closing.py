"""Decide which members an open round waits for, and until when. No I/O."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from fleetfed.gateway.round.participant import Participant, ParticipantState, Tally
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.wire.messages import STRAGGLER_WAIT_TO_TRAIN_TIME_RATIO, Plan

IMMEDIATELY_MS: Final = 0
"""A Unix time that is always in the past."""
EMPTY_SITE_WAIT_MS: Final = 2_000
"""A round stays open this long at a site without members, so that they can still connect."""
DATA_READING_WAIT_MS: Final = 120_000
"""A device gets this long to read its examples. The limit keeps a hung sensor from holding up the round."""


@dataclass(slots=True, kw_only=True)
class SiteProgress:
    """The state of an open round at one site. Times are in unix milliseconds.

    Attributes:
        devices: the number of invited devices in each state.
        updates: how many of the devices' answers are updates. The others are declines.
        shortfall: further updates that a masked sum needs for its minimum cohort.
        awaited_gateways: gateways below whose proposals are awaited.
        opened: when the round opened here, or resumed after a restart.
        deadline: the latest time at which the round closes (`site_deadline`).
        settled: until when presence may be incomplete after the gateway's start.
        last_start: the latest time at which a device first became ready, or may have reconnected after an outage.
        last_answer: when the last device answered; 0 if none has since `opened`.
        has_resumed: whether some devices answered before a restart of the gateway.
        opened_empty: whether no member was ready or asleep when the round opened.
        must_close: whether the sum is full, or the tier above has closed the round.
    """

    devices: Tally
    updates: int = 0
    shortfall: int = 0
    awaited_gateways: int = 0
    opened: Milliseconds
    deadline: Milliseconds
    settled: Milliseconds = 0
    last_start: Milliseconds = 0
    last_answer: Milliseconds = 0
    has_resumed: bool = False
    opened_empty: bool = False
    must_close: bool = False

    @property
    def started(self) -> Milliseconds:
        """The time at which the stragglers' training time starts."""
        return max(self.opened, self.last_start)


def site_deadline(plan: Plan, level: int) -> Milliseconds:
    """Return when a gateway at height ``level`` must close: at ``plan.deadline`` for a leaf, later further up."""
    step = (plan.expires - plan.deadline) / (plan.tiers + 1)
    return min(plan.expires, plan.deadline + round(level * step))


def is_shown_as_awaited(member: Participant, *, shortfall: int = 0) -> bool:
    """Return whether operators see a member as one that the round waits for.

    `closes_at` may also keep the round open for absent devices, or until the site has its share of the fleet's minimum,
    without showing any member as awaited.
    """
    if member.is_returning:
        return member.is_occasional or shortfall > 0
    return member.state is ParticipantState.AWAITED


def closes_at(plan: Plan, site: SiteProgress) -> Milliseconds:
    """Return when the site closes if nothing more happens. The first rule that applies decides."""
    if site.must_close:
        return IMMEDIATELY_MS
    if site.awaited_gateways or _needs_missing_devices(plan, site):
        return site.deadline

    due = max(_stragglers_due(plan, site), site.settled)
    if site.opened_empty and not site.devices.present and not site.devices.answered:
        due = max(due, site.opened + EMPTY_SITE_WAIT_MS)
    return min(due, site.deadline)


def stragglers_had_time(plan: Plan, site: SiteProgress, now: Milliseconds) -> bool:
    """Return whether members that are still awaited have had their training time, or the whole round."""
    allowed_ms = _answer_time(plan)
    if allowed_ms and now >= site.started + allowed_ms:
        return True
    return now >= site.deadline


def _needs_missing_devices(plan: Plan, site: SiteProgress) -> bool:
    """Return whether the site is short of its minimum of updates, and the missing devices could still supply it."""
    devices = site.devices
    coming = devices.awaited + devices.returning
    if 0 < site.shortfall <= coming + devices.unresponsive:
        return True
    # The fleet needs a minimum of updates too, and each site supplies its share.
    share_shortfall = _ceil_fraction(plan.quorum.share, devices.answered + coming) - site.updates
    return 0 < share_shortfall <= coming


def _stragglers_due(plan: Plan, site: SiteProgress) -> Milliseconds:
    """Return until when the round waits for devices that it can do without."""
    devices = site.devices
    allowed_ms = _answer_time(plan)
    expected_count = devices.expected + devices.occasional
    if devices.answered == expected_count:
        return IMMEDIATELY_MS

    started = site.started
    if devices.reading:
        started += DATA_READING_WAIT_MS

    has_quorum = devices.answered >= max(1, _ceil_fraction(plan.quorum.fraction, expected_count))
    if has_quorum:
        if not devices.awaited:
            return IMMEDIATELY_MS
        if allowed_ms:
            return started + allowed_ms
        # Without a training time, stragglers get twice as long as the others took.
        return started + 2 * _time_taken_by_answered(plan, site)

    # Below the quorum, the round gives up early only if no missing device has a known reason to be late.
    has_excuse = devices.delayed or devices.occasional
    if allowed_ms and not has_excuse and devices.answered >= plan.quorum.overdue * expected_count:
        return started + 2 * allowed_ms
    return site.deadline


def _time_taken_by_answered(plan: Plan, site: SiteProgress) -> Milliseconds:
    """Return how long the devices that have answered took."""
    if not site.has_resumed:
        return site.last_answer - site.opened
    # The journal has no times, so this is an upper bound.
    return max(site.last_answer, site.opened) - plan.opened


def _answer_time(plan: Plan) -> Milliseconds:
    """Return the time in which a ready device trains and sends its update; 0 if the plan sets no limit."""
    return round(1000 * STRAGGLER_WAIT_TO_TRAIN_TIME_RATIO * plan.seconds)


def _ceil_fraction(fraction: float, devices: int) -> int:
    # 1e-9: a fraction such as 0.7 of 10 must not become 8.
    return math.ceil(fraction * devices - 1e-9)
