"""How long a gateway waits for the sums of its child gateways."""

from __future__ import annotations

from dataclasses import replace

import pytest
from fleetfed_testing.round_events import HASH, PLAN, commit, name_of
from fleetfed_testing.signed_fleet import T0

from fleetfed.gateway.round.child_sums import ABSENT_CHILD_WAIT_PER_LEVEL_MS, ChildSums, sums_deadline
from fleetfed.gateway.round.saved_round import ChildContribution, SavedRound
from fleetfed.shared.node.absence import AbsenceTracker

THREE_TIERS = replace(PLAN, tiers=3, expires=T0 + 900_000)


def seconds_until_deadline(level: int, *, started: int = 0, tiers: int = 3) -> float:
    """Return the deadline of a gateway that starts to wait at this second. Both count from the commit."""
    plan = replace(THREE_TIERS, tiers=tiers)
    deadline = sums_deadline(plan, level, direct=level == 2, committed=T0, now=T0 + 1000 * started)
    return (deadline - T0) / 1000


def test_each_tier_gets_an_equal_share_of_the_time_left() -> None:
    assert [seconds_until_deadline(level) for level in (1, 2)] == [300, 600]


@pytest.mark.parametrize("started", [100, 460, 590])
def test_middle_gateway_that_starts_late_still_reveals_before_its_parent(started: int) -> None:
    assert started < seconds_until_deadline(1, started=started) < seconds_until_deadline(2)


def test_commit_that_reaches_all_tiers_late_leaves_each_a_share() -> None:
    assert [seconds_until_deadline(level, started=600) for level in (1, 2)] == [700, 800]


def test_tiers_keep_their_shares_if_the_plan_counts_too_few() -> None:
    assert [seconds_until_deadline(level, tiers=1) for level in (1, 2)] == [300, 600]


@pytest.mark.parametrize(("level", "direct", "share_ms"), [(1, False, 250), (2, False, 500), (3, True, 750)])
def test_shares_of_four_tiers_are_rounded_down_to_whole_milliseconds(level: int, direct: bool, share_ms: int) -> None:
    plan = replace(PLAN, tiers=4, expires=T0 + 1001)
    deadline = sums_deadline(plan, level, direct=direct, committed=T0, now=T0)
    assert deadline == T0 + share_ms
    assert isinstance(deadline, int)


def wait_ms(absences: AbsenceTracker, *, reveals: bool) -> int:
    """Run a round with one child; return how long the gateway is prepared to wait for its sum."""
    child = ChildContribution(name_of("proposal"), {name_of("x/0"): "low"})
    record = SavedRound(plan=THREE_TIERS, hash=HASH, children={"g-1": child}, commit=commit("x"))
    sums = ChildSums(record, absences, level=1, direct=True, now=T0)
    waited = sums.ends_at - T0
    if reveals:
        record.children["g-1"] = replace(child, reveal=name_of("reveal"))
        sums.missing.remove("g-1")
    sums.record_absences("g")
    return waited


def test_child_without_sums_delays_only_6_of_32_rounds_and_one_sum_restores_its_time() -> None:
    absences = AbsenceTracker()
    waits = {number: wait_ms(absences, reveals=False) for number in range(1, 33)}
    assert [number for number, waited in waits.items() if waited == 300_000] == [1, 2, 4, 8, 16, 32]
    assert wait_ms(absences, reveals=True) == ABSENT_CHILD_WAIT_PER_LEVEL_MS
    assert wait_ms(absences, reveals=True) == 300_000
