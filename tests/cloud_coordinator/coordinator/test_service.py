"""The coordinator's timer."""

from __future__ import annotations

from pathlib import Path

import pytest
from fleetfed_testing.coordinator_harness import World, plain_rounds
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.shared.control.states import State


@pytest.mark.long
async def test_round_interval_is_kept_when_the_clock_jumps_backward(tmp_path: Path) -> None:
    world = World(tmp_path, rounds=plain_rounds(weight_cap=50, interval=60.0))
    north = ScriptedGateway(world.fleet, "north", ["a", "b", "c"])
    await world.join(north)
    await world.run_round(north)
    assert world.coordinator.machine.state is State.WAITING
    await world.pass_time(1_000)
    world.clock.now -= 3_600_000
    world.coordinator.timer()
    await world.pass_time(61_000)
    assert world.plan()[0].round == 2
    await world.close()
