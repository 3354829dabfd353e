"""Decide when a site closes a round. Pure."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from fleetfed.shared.wire.messages import TRAINING_MARGIN, Plan

EMPTY_SITE_WAIT: Final = 2_000
"""Milliseconds for which a round stays open at a site without members, so that they can still connect."""
READING_WAIT: Final = 120_000
"""Milliseconds that a device gets for reading its examples. The limit keeps a hung sensor from holding up the round."""


@dataclass(slots=True, kw_only=True)
class SiteProgress:
    """The state of an open round at one site. Times are in unix milliseconds, and counts are of invited devices.

    Attributes:
        opened: when the round opened here.
        latest: when it closes in any case (`close_time`).
        earliest: until when presence may be incomplete.
        started: when the last device became ready, or can have reconnected after an outage.
        last_answer: when the last device answered.
        over: whether the sum is full, or the tier above has closed the round.
        gateways: gateways below whose proposals are awaited.
        updates, declines: devices that have answered.
        shortfall: further updates that a masked sum needs.
        awaited: devices that were ready or asleep in this round, and have not answered.
        delayed: those of them that are asleep or in a long transfer.
        reading: those of them whose training started late because they had to read their examples.
        away: devices that are lost or resting, and may return.
        occasional: those of them that returned from their last long absence within one deadline.
        absent: devices that are not awaited because they missed the last rounds.
    """

    opened: int
    latest: int
    earliest: int = 0
    started: int = 0
    last_answer: int = 0
    over: bool = False
    gateways: int = 0
    updates: int = 0
    declines: int = 0
    shortfall: int = 0
    awaited: int = 0
    delayed: int = 0
    reading: int = 0
    away: int = 0
    occasional: int = 0
    absent: int = 0


def close_time(plan: Plan, level: int) -> int:
    """Return the latest time at which a gateway of ``level`` closes: ``deadline`` at level 0, later above."""
    step = (plan.expires - plan.deadline) / (plan.tiers + 1)
    return min(plan.expires, plan.deadline + round(level * step))


def answer_time(plan: Plan) -> int:
    """Return the milliseconds in which a ready device trains and sends its update; 0 if the plan sets no limit."""
    return round(1000 * TRAINING_MARGIN * plan.seconds)


def closes_at(plan: Plan, site: SiteProgress) -> int:
    """Return when the site closes if nothing more happens. The first rule that applies decides."""
    if site.over:
        return 0
    quorum, allowed, started = plan.quorum, answer_time(plan), max(site.opened, site.started)
    started += READING_WAIT if site.reading else 0
    answered, coming = site.updates + site.declines, site.awaited + site.away
    expected = answered + site.awaited + site.occasional
    below_share = _part(quorum.share, answered + coming) - site.updates
    if site.gateways or 0 < site.shortfall <= coming + site.absent or 0 < below_share <= coming:
        # Closing now would void updates that can still count.
        return site.latest
    if answered == expected:
        due = 0
    elif answered >= max(1, _part(quorum.fraction, expected)):
        # Stragglers get their training time. If there is none, they get twice as long as the others took.
        due = started + (allowed or 2 * (site.last_answer - site.opened)) if site.awaited else 0
    elif allowed and answered >= quorum.overdue * expected and not site.delayed and not site.occasional:
        due = started + 2 * allowed
    else:
        due = site.latest
    return min(site.latest, max(site.earliest, due))


def _part(fraction: float, devices: int) -> int:
    # 1e-9: a fraction such as 0.7 of 10 must not become 8.
    return math.ceil(fraction * devices - 1e-9)
