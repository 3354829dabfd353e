"""Rounds as rows for operators, and what the next round waits for."""

from __future__ import annotations

from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.cloud_coordinator.coordinator.storage.history import history_row
from fleetfed.cloud_coordinator.coordinator.storage.tables import RoundRecord
from fleetfed.shared.control.states import State
from fleetfed.shared.wire.messages import Command
from tests.cloud_coordinator.coordinator.retained import state


async def test_round_does_not_open_below_quorum_minimum(world: World, north: ScriptedGateway) -> None:
    await world.ask(Command.ROUND_START, quorum_minimum=9)
    status = (await world.ask(Command.ROUND_STATUS)).result
    assert (status["state"], status["round"]) == ("waiting", 0)
    why = "a version needs quorum_minimum = 9"
    assert status["waiting_for"] == f"devices: 3 of 9 are ready or asleep ({why})"
    await world.ask(Command.ROUND_START, quorum_minimum=3)
    assert state(world) is State.COLLECTING


async def test_status_reports_that_no_gateway_is_ready(world: World) -> None:
    await world.ask(Command.ROUND_START)
    assert (await world.ask(Command.ROUND_STATUS)).result["waiting_for"] == "a gateway: none is ready"


def test_history_row_keeps_top_eight_reasons_and_groups_the_rest() -> None:
    declined = {f"reason_{count}": count for count in range(1, 11)} | {"other": 100}
    record = RoundRecord(
        number=1,
        plan_hash=b"",
        plan=b"",
        base=1,
        awaited=frozenset(),
        opened=1000,
        expires=9000,
        outcome="aborted",
        closed=3500,
        report={"declined": declined, "expected": 0, "committed": 0},
    )
    row = history_row(record)
    assert row.declined == {f"reason_{count}": count for count in range(3, 11)} | {"other": 103}
    assert (row.seconds, row.update_bytes) == (2.5, 0)
