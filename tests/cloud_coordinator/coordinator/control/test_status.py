"""The status reports how rounds went, and what the next one waits for."""

from __future__ import annotations

from typing import Any

from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.shared.control.states import State
from fleetfed.shared.wire.messages import Command
from tests.cloud_coordinator.coordinator.retained import state


async def test_the_status_says_how_rounds_went(world: World, north: ScriptedGateway) -> None:
    await world.ask(Command.ROUND_START, rounds=1)
    await world.run_round(north)
    status = (await world.ask(Command.ROUND_STATUS)).result
    (row,) = status["history"]
    assert (row["outcome"], row["version"], row["contributors"]) == ("committed", 2, 3)
    assert row["update_bytes"] > 300
    assert 0 <= row["holdout_accuracy"] <= 1
    assert row["expected"] == 3
    assert status["settings"]["start_when"] == 3
    assert (await world.ask(Command.ROUND_LIST)).result["rounds"] == [row]
    await world.restart()
    assert (await world.ask(Command.ROUND_STATUS)).result["history"] == [row]


async def test_no_round_opens_for_fewer_devices_than_a_version_needs(world: World, north: ScriptedGateway) -> None:
    await world.ask(Command.ROUND_START, quorum_minimum=9)
    status = (await world.ask(Command.ROUND_STATUS)).result
    assert (status["state"], status["round"]) == ("waiting", 0)
    why = "a version needs quorum_minimum = 9"
    assert status["waiting_for"] == f"devices: 3 of 9 are ready or asleep ({why})"
    await world.ask(Command.ROUND_START, quorum_minimum=3)
    assert state(world) is State.COLLECTING


async def test_the_status_says_that_no_gateway_is_there(world: World) -> None:
    await world.ask(Command.ROUND_START)
    assert (await world.ask(Command.ROUND_STATUS)).result["waiting_for"] == "a gateway: none is ready"


async def test_the_status_tells_of_a_masked_round(world: World) -> None:
    gateway = ScriptedGateway(world.fleet, "north", [f"d{i}" for i in range(6)])
    await world.join(gateway)
    settings: dict[str, Any] = {"mode": "secure", "minimum_cohort": 3, "bucket": 3, "rounds": 1}
    assert (await world.ask(Command.ROUND_START, **settings)).error == ""
    await world.run_round(gateway)
    status = (await world.ask(Command.ROUND_STATUS)).result
    assert (status["settings"]["mode"], status["settings"]["bucket"]) == ("secure", 3)
    row = status["history"][-1]
    assert (row["mode"], row["committed"], row["contributors"], row["buckets"], row["bucket_lost"]) == (
        "secure", 6, 6, 2, 0,
    )  # fmt: skip
