"""The status reports how rounds went."""

from __future__ import annotations

from typing import Any

import pytest
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.shared.wire.messages import Command


@pytest.mark.long
async def test_status_reports_round_history_across_restart(world: World, north: ScriptedGateway) -> None:
    await world.ask(Command.ROUND_START, rounds=1)
    await world.run_round(north, then_compare=False)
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


async def test_status_reports_mode_and_counts_of_a_secure_round(world: World) -> None:
    gateway = ScriptedGateway(world.fleet, "north", [f"d{i}" for i in range(6)])
    await world.join(gateway)
    settings: dict[str, Any] = {"aggregation": {"mode": "secure", "minimum_cohort": 3}, "rounds": 1}
    assert (await world.ask(Command.ROUND_START, **settings)).error == ""
    await world.run_round(gateway)
    status = (await world.ask(Command.ROUND_STATUS)).result
    assert (status["settings"]["aggregation"]["mode"], status["settings"]["aggregation"]["minimum_cohort"]) == (
        "secure",
        3,
    )
    row = status["history"][-1]
    assert (row["mode"], row["committed"], row["contributors"]) == ("secure", 6, 6)
