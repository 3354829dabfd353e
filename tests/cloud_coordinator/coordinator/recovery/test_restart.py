"""A restarted coordinator continues from its last transaction."""

from __future__ import annotations

from pathlib import Path

import pytest
from fleetfed_testing.coordinator_harness import World, plain_rounds
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.shared.control.states import State
from fleetfed.shared.system.on_demand import Workload
from fleetfed.shared.wire.messages import Command


@pytest.mark.long
async def test_a_restart_keeps_the_interval_since_the_last_training(tmp_path: Path) -> None:
    world = World(tmp_path, rounds=plain_rounds(weight_cap=50, interval=60.0))
    north = ScriptedGateway(world.fleet, "north", ["a", "b", "c"])
    await world.join(north)
    await world.run_round(north)
    await world.pass_time(30_000)
    await world.restart()
    await world.ask(Command.ROUND_EVALUATE)
    assert world.coordinator.workload() is Workload.EXPECTED
    await world.join(north)
    await world.run_round(north)
    await world.restart()
    await world.join(north)
    await world.pass_time(20_000)
    assert world.state() is State.WAITING
    await world.pass_time(10_000)
    assert world.plan()[0].round == 3
    await world.close()


@pytest.mark.long
async def test_run_keeps_its_config_and_progress_across_restart(world: World, north: ScriptedGateway) -> None:
    await world.ask(Command.ROUND_START, rounds=2)
    await world.run_round(north)
    plan = world.plan()
    await world.restart()
    assert (world.state(), world.plan()[:2]) == (State.COLLECTING, plan[:2])
    await world.join(north)
    await world.run_round(north)
    assert (world.state(), world.manifest().version) == (State.FINISHED, 3)
