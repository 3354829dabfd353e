"""When a site closes a round."""

from __future__ import annotations

from typing import Any

import pytest
from fleetfed_testing.plans import changed_plan
from fleetfed_testing.round_events import PLAN

from fleetfed.gateway.round.closing import SiteProgress, closes_at
from fleetfed.shared.wire.messages import Quorum, Training

NOW, TRAINED, OVERDUE, DEADLINE = 0, 13_000, 25_000, 600_000
TABLE: dict[str, tuple[dict[str, Any], int]] = {
    "all have answered": ({"updates": 5, "declines": 1}, NOW),
    "nobody is invited": ({"shortfall": 5}, NOW),
    "presence is incomplete": ({"updates": 5, "earliest": 1_500}, 1_500),
    "the round is over above": ({"over": True, "shortfall": 1, "awaited": 1, "gateways": 1}, NOW),
    "a gateway below is awaited": ({"updates": 5, "gateways": 1}, DEADLINE),
    "a straggler completes the cohort": ({"updates": 4, "shortfall": 1, "awaited": 1}, DEADLINE),
    "devices that are off complete the cohort": ({"updates": 1, "shortfall": 4, "away": 4}, DEADLINE),
    "all devices are off": ({"shortfall": 5, "away": 5}, DEADLINE),
    "an absent device completes the cohort": ({"updates": 4, "shortfall": 1, "absent": 1}, DEADLINE),
    "nobody can complete the cohort": ({"updates": 1, "declines": 1, "shortfall": 4, "away": 3}, NOW),
    "the fleet's minimum needs devices that are off": ({"share": 0.6, "updates": 5, "away": 5}, DEADLINE),
    "the site has supplied its share": ({"share": 0.7, "updates": 7, "away": 3}, NOW),
    "devices have failed, and the sum counts": ({"updates": 5, "away": 5, "absent": 5}, NOW),
    "the quorum needs occasional devices": ({"updates": 5, "away": 5, "occasional": 5}, DEADLINE),
    "the quorum needs no occasional device": ({"updates": 8, "away": 2, "occasional": 2}, NOW),
    "a quorum has a straggler": ({"updates": 8, "awaited": 2}, TRAINED),
    "a straggler started late": ({"updates": 8, "awaited": 2, "started": 100_000}, 112_000),
    "a straggler reads its data": ({"updates": 8, "awaited": 2, "reading": 1}, TRAINED + 120_000),
    "a straggler started too late": ({"updates": 8, "awaited": 2, "started": DEADLINE - 1}, DEADLINE),
    "a straggler has no time limit": ({"seconds": 0, "updates": 8, "awaited": 2, "last_answer": 4_000}, 7_000),
    "half are overdue": ({"updates": 5, "awaited": 5}, OVERDUE),
    "half are missing without a time limit": ({"seconds": 0, "updates": 5, "awaited": 5}, DEADLINE),
    "a missing device is asleep": ({"updates": 5, "awaited": 5, "delayed": 1}, DEADLINE),
    "most are missing": ({"updates": 5, "awaited": 6}, DEADLINE),
}


@pytest.mark.parametrize("situation", TABLE)
def test_site_closes_at_the_time_that_its_situation_requires(situation: str) -> None:
    given, expected = TABLE[situation]
    site = dict(given)
    quorum = Quorum(fraction=0.8, overdue=0.5, share=site.pop("share", 0.0))
    plan = changed_plan(PLAN, quorum=quorum, training=Training(seconds=site.pop("seconds", 10.0)))
    assert closes_at(plan, SiteProgress(opened=1_000, latest=DEADLINE, **site)) == expected
