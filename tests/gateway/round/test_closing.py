"""Whom a round waits for, and until when."""

from __future__ import annotations

from typing import Any

import pytest
from fleetfed_testing.plans import changed_plan
from fleetfed_testing.round_events import PLAN

from fleetfed.gateway.round.closing import SiteProgress, closes_at, is_shown_as_awaited, stragglers_had_time
from fleetfed.gateway.round.participant import Participant, ParticipantState, Tally
from fleetfed.shared.wire.messages import Plan, Quorum, Training

RECORDS = {
    "updates": Participant(state=ParticipantState.ANSWERED),
    "declines": Participant(state=ParticipantState.ANSWERED),
    "awaited": Participant(state=ParticipantState.AWAITED, was_present=True),
    "delayed": Participant(state=ParticipantState.AWAITED, was_present=True, is_delayed=True),
    "reading": Participant(state=ParticipantState.AWAITED, was_present=True, is_reading=True),
    "absent": Participant(state=ParticipantState.UNRESPONSIVE, was_present=True),
    "away": Participant(state=ParticipantState.MAY_RETURN),
    "occasional": Participant(state=ParticipantState.MAY_RETURN, is_occasional=True),
    "returned": Participant(state=ParticipantState.RETURNED, was_present=True),
    "gone": Participant(state=ParticipantState.DROPPED_OUT, was_present=True),
}
NOW, TRAINED, OVERDUE, DEADLINE = 0, 13_000, 25_000, 600_000
TABLE: dict[str, tuple[dict[str, Any], int]] = {
    "all have answered": ({"updates": 5, "declines": 1}, NOW),
    "nobody is invited": ({"shortfall": 5}, NOW),
    "presence is incomplete": ({"updates": 5, "settled": 1_500}, 1_500),
    "the round is over above": ({"must_close": True, "shortfall": 1, "awaited": 1, "awaited_gateways": 1}, NOW),
    "a gateway below is awaited": ({"updates": 5, "awaited_gateways": 1}, DEADLINE),
    "a straggler completes the cohort": ({"updates": 4, "shortfall": 1, "awaited": 1}, DEADLINE),
    "devices that are off complete the cohort": ({"updates": 1, "shortfall": 4, "away": 4}, DEADLINE),
    "all devices are off": ({"shortfall": 5, "away": 5}, DEADLINE),
    "an absent device completes the cohort": ({"updates": 4, "shortfall": 1, "absent": 1}, DEADLINE),
    "nobody can complete the cohort": ({"updates": 1, "declines": 1, "shortfall": 4, "away": 3}, NOW),
    "the fleet's minimum needs devices that are off": ({"share": 0.6, "updates": 5, "away": 5}, DEADLINE),
    "the site has supplied its share": ({"share": 0.7, "updates": 7, "away": 3}, NOW),
    "devices have failed, and the sum counts": ({"updates": 5, "away": 5, "absent": 5}, NOW),
    "the quorum needs occasional devices": ({"updates": 5, "occasional": 5}, DEADLINE),
    "the quorum needs no occasional device": ({"updates": 8, "occasional": 2}, NOW),
    "a quorum has a straggler": ({"updates": 8, "awaited": 2}, TRAINED),
    "a straggler started late": ({"updates": 8, "awaited": 2, "last_start": 100_000}, 112_000),
    "a straggler reads its data": ({"updates": 8, "awaited": 1, "reading": 1}, TRAINED + 120_000),
    "a straggler started too late": ({"updates": 8, "awaited": 2, "last_start": DEADLINE - 1}, DEADLINE),
    "a straggler has no time limit": ({"seconds": 0, "updates": 8, "awaited": 2, "last_answer": 4_000}, 7_000),
    "half are overdue": ({"updates": 5, "awaited": 5}, OVERDUE),
    "half are missing without a time limit": ({"seconds": 0, "updates": 5, "awaited": 5}, DEADLINE),
    "a missing device is asleep": ({"updates": 5, "awaited": 4, "delayed": 1}, DEADLINE),
    "most are missing": ({"updates": 5, "awaited": 6}, DEADLINE),
    "a returned device completes the cohort": ({"updates": 4, "shortfall": 1, "returned": 1}, DEADLINE),
    "a returned device cannot fill two places": ({"updates": 3, "shortfall": 2, "returned": 1}, NOW),
    "the cohort lacks a device that is gone": ({"updates": 4, "shortfall": 1, "gone": 1}, NOW),
    "the site is empty": ({"opened_empty": True}, 3_000),
    "a device has come to an empty site and left": ({"opened_empty": True, "gone": 1}, NOW),
    "a device has answered at an empty site": ({"opened_empty": True, "updates": 1}, NOW),
}


def situation_of(**given: Any) -> tuple[Plan, SiteProgress]:
    """Return a plan and a site. ``given`` has counts of records, the site's fields, ``share`` and ``seconds``."""
    quorum = Quorum(fraction=0.8, overdue=0.5, share=given.pop("share", 0.0))
    plan = changed_plan(PLAN, quorum=quorum, training=Training(seconds=given.pop("seconds", 10.0)))
    updates = given.get("updates", 0)
    devices = Tally()
    for kind, record in RECORDS.items():
        devices.add(record, times=given.pop(kind, 0))
    return plan, SiteProgress(devices=devices, updates=updates, opened=1_000, deadline=DEADLINE, **given)


@pytest.mark.parametrize("situation", TABLE)
def test_site_closes_at_the_time_that_its_situation_requires(situation: str) -> None:
    given, expected = TABLE[situation]
    assert closes_at(*situation_of(**given)) == expected


@pytest.mark.parametrize(("shortfall", "also"), [(0, set()), (1, {"away", "returned"})])
def test_round_waits_for_a_device_that_is_away_only_if_it_is_needed_or_occasional(
    shortfall: int, also: set[str]
) -> None:
    found = {kind for kind, record in RECORDS.items() if is_shown_as_awaited(record, shortfall=shortfall)}
    assert found == {"awaited", "delayed", "reading", "occasional", *also}


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({}, TRAINED),
        ({"last_start": 100_000}, 112_000),
        ({"last_start": DEADLINE}, DEADLINE),
        ({"seconds": 0}, DEADLINE),
    ],
)
def test_stragglers_have_had_their_time_after_the_training_time_or_the_deadline(
    given: dict[str, int], expected: int
) -> None:
    plan, site = situation_of(**given)
    assert not stragglers_had_time(plan, site, expected - 1)
    assert stragglers_had_time(plan, site, expected)
