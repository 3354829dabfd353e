"""When a program exits that a timer has started."""

from __future__ import annotations

import pytest

from fleetfed.shared.errors import NotReadyError
from fleetfed.shared.system.on_demand import IdleWatch, Workload
from fleetfed.shared.wire.messages import MemberState, Presence


@pytest.mark.parametrize(("workload", "stays"), [(Workload.NONE, 3_000), (Workload.EXPECTED, 60_000)])
def test_idle_timeout_is_measured_from_the_last_activity(workload: Workload, stays: int) -> None:
    watch = IdleWatch(60.0, now=0)
    assert not watch.is_over(Workload.BUSY, not_ready_reason="", now=900_000)
    assert not watch.is_over(workload, not_ready_reason="", now=900_000 + stays - 1)
    assert watch.is_over(workload, not_ready_reason="", now=900_000 + stays)


def test_persistent_not_ready_state_raises_only_when_idle() -> None:
    watch = IdleWatch(60.0, now=0)
    assert not watch.is_over(Workload.BUSY, not_ready_reason="", now=100_000)
    assert not watch.is_over(Workload.NONE, not_ready_reason="no broker", now=159_999)
    assert not watch.is_over(Workload.BUSY, not_ready_reason="no broker", now=160_000)
    with pytest.raises(NotReadyError, match=r"no broker .*after 60 s"):
        watch.is_over(Workload.NONE, not_ready_reason="no broker", now=160_000)


@pytest.mark.parametrize(
    ("node", "expected"),
    [
        (None, Workload.EXPECTED),
        (Presence(state=MemberState.READY, session=1), Workload.NONE),
        (Presence(state=MemberState.READY, session=1, on_demand=True), Workload.EXPECTED),
        (Presence(state=MemberState.LOST, session=1), Workload.EXPECTED),
        (Presence(state=MemberState.SLEEPING, session=1, since=94_000), Workload.EXPECTED),
        (Presence(state=MemberState.SLEEPING, session=1, since=96_000), Workload.NONE),
    ],
)
def test_a_member_waits_for_a_node_that_has_not_finished_since_the_member_started(
    node: Presence | None, expected: Workload
) -> None:
    assert IdleWatch(60.0, now=0).expected_from(node, now=5_000, fleet_time=100_000) is expected
