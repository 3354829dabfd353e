"""The stages of a round, from its plan to its end."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.shared.control.states import State
from fleetfed.shared.wire.messages import Command, Outcome
from fleetfed.shared.wire.topics import Verb


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    world = World(tmp_path)
    yield world
    world.coordinator.machine.validate()
    await world.close()


async def test_completed_round_publishes_a_version_and_opens_the_next(world: World) -> None:
    north = ScriptedGateway(world.fleet, "north", ["a", "b", "c"])
    assert world.coordinator.machine.state is State.WAITING
    await world.join(north)
    assert world.plan()[0].round == 1
    await world.run_round(north)
    assert world.manifest().version == 2
    assert world.end().version == 2
    assert world.plan()[0].round == 2
    assert world.plan()[0].train.model_sha256 == world.manifest().sha256


async def test_an_abort_after_a_commit_leaves_the_model_unchanged(world: World) -> None:
    north = ScriptedGateway(world.fleet, "north", ["a", "b", "c"])
    await world.join(north)
    before, (plan, plan_hash, ring) = world.manifest(), world.plan()
    headers = [update.message.header.encode() for update in north.train(plan, plan_hash, ring)]
    await world.deliver("north", Verb.PROPOSE, north.propose(plan, plan_hash, headers))
    await world.ask(Command.ROUND_ABORT)
    assert (world.end().outcome, world.manifest()) == (Outcome.ABORTED, before)
    record = world.coordinator.history[-1]
    assert (record.report["committed"], record.participants) == (3, 0)
