"""Plans select enough devices, and limit their training time."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from fleetfed_testing.coordinator_harness import World, plain_rounds
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.shared.control.states import State
from fleetfed.shared.wire.messages import Command
from fleetfed.shared.wire.selection import is_selected


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    world = World(tmp_path, rounds=plain_rounds(weight_cap=50))
    yield world
    await world.close()


async def open_rounds(world: World, devices: list[str], count: int) -> AsyncIterator[set[str]]:
    """Open rounds one after the other; yields which of the devices each selects."""
    for _ in range(count):
        plan, plan_hash, _ = world.plan()
        yield {name for name in devices if is_selected(plan_hash, name, plan.eligibility.fraction)}
        await world.ask(Command.ROUND_ABORT)
        await world.ask(Command.ROUND_RESUME)
        await world.pass_time(60_000)


@pytest.mark.long
async def test_client_selection_always_reaches_quorum_minimum(tmp_path: Path) -> None:
    world = World(tmp_path, rounds=plain_rounds(weight_cap=50, fraction=0.5, quorum_minimum=5))
    devices = [f"d-{number}" for number in range(10)]
    await world.join(ScriptedGateway(world.fleet, "north", devices))
    draws = [selected async for selected in open_rounds(world, devices, 30)]
    assert min(map(len, draws)) >= 5
    assert set.union(*draws) == set(devices), "none is left out for good"
    await world.close()


@pytest.mark.long
async def test_too_small_fraction_is_reported_before_a_round_opens(tmp_path: Path) -> None:
    world = World(tmp_path, autostart=False)
    await world.join(ScriptedGateway(world.fleet, "north", [f"d-{number}" for number in range(10)]))
    waits = (await world.ask(Command.ROUND_START, quorum_minimum=5, selection={"fraction": 0.01})).result["waiting_for"]
    assert "fraction = 0.01 selects too few" in waits
    assert "A version needs 5" in waits
    assert world.coordinator.machine.state is State.WAITING
    await world.close()


@pytest.mark.long
async def test_training_time_limit_is_150_percent_of_the_typical_time(world: World) -> None:
    north = ScriptedGateway(world.fleet, "north", ["a", "b", "c"])
    await world.join(north)
    assert world.plan()[0].train.training.seconds == 0, "nothing is known yet, so there is no limit"
    north.training_time = 20_000
    await world.run_round(north)
    assert world.plan()[0].train.training.seconds == 30
    north.training_time = 1_000
    await world.run_round(north)
    assert world.plan()[0].train.training.seconds == 10, "shorter rounds save nothing"
