"""Each finished round is counted once."""

from __future__ import annotations

from typing import Any

from fleetfed.cloud_coordinator.coordinator.counters import CoordinatorCounters
from fleetfed.cloud_coordinator.coordinator.storage.tables import RoundRecord
from fleetfed.shared.monitoring.failures import Failure
from fleetfed.shared.wire.messages import Outcome


def committed(number: int, *, participants: int = 3, **report: Any) -> RoundRecord:
    return RoundRecord(
        number=number,
        plan_hash=b"",
        plan=b"",
        base=1,
        awaited=frozenset(),
        opened=0,
        expires=9,
        outcome=Outcome.COMMITTED.value,
        participants=participants,
        update_bytes=100 * participants,
        report={"expected": participants, "committed": participants, "step_seconds": 0.1} | report,
    )


def test_no_round_is_counted_twice_or_from_before_the_start() -> None:
    counters = CoordinatorCounters(last_round=1)
    counters.count_rounds([committed(1), committed(2)])
    counters.count_rounds([committed(1), committed(2), committed(3, participants=4)])
    assert (counters.outcomes, counters.contributions, counters.update_bytes) == ({"committed": 2}, 7, 700)


def test_a_device_that_declines_is_not_a_dropout() -> None:
    counters = CoordinatorCounters(last_round=0)
    counters.count_rounds([committed(1, expected=10, declined={"diverged": 2})])
    assert counters.participation == 0.3
    assert counters.modes() == {Failure.DROPOUT: 5, Failure.DIVERGENCE: 2}
