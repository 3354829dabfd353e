"""What the coordinator tells its gateways of the rounds that are over."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from fleetfed_testing.coordinator_harness import World, plain_rounds
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.cloud_coordinator.coordinator.publishing.retained import PLAN_DOCUMENT, RESULTS_DOCUMENT
from fleetfed.shared.errors import CorruptStateError
from fleetfed.shared.wire.messages import Command
from fleetfed.shared.wire.results import Results, RoundResult, short_id
from fleetfed.shared.wire.topics import Broadcast, Verb


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    world = World(tmp_path, rounds=plain_rounds(weight_cap=50))
    yield world
    await world.close()


def told(world: World) -> tuple[RoundResult, ...]:
    return world.opened(Results, world.sent.retained[world.topics.broadcast(Broadcast.RESULTS)])[0].rounds


@pytest.mark.long
async def test_committed_round_result_reports_its_version(world: World) -> None:
    north = ScriptedGateway(world.fleet, "north", ["a", "b", "c"])
    await world.join(north)
    _, first, _ = world.plan()
    await world.run_round(north)
    assert told(world) == (RoundResult(round=1, plan=short_id(first), version=2),)
    topics = [topic for topic, _, _ in world.sent.packets]
    results, plan = (world.topics.broadcast(what) for what in (Broadcast.RESULTS, Broadcast.PLAN))
    assert topics[topics.index(results) + 1] == plan, "the results come before the round's end"


async def test_aborted_round_result_reports_the_reason(world: World) -> None:
    north = ScriptedGateway(world.fleet, "north", ["a", "b", "c"])
    await world.join(north)
    _, first, _ = world.plan()
    await world.ask(Command.ROUND_ABORT, reason="a wrong rate")
    assert told(world) == (RoundResult(round=1, plan=short_id(first), reason="a wrong rate"),)


@pytest.mark.long
async def test_gateway_that_misses_its_reveal_is_reported_as_late(world: World) -> None:
    north, south = (ScriptedGateway(world.fleet, site, devices) for site, devices in (("north", "ab"), ("south", "cd")))
    await world.join(north, south)
    plan, plan_hash, ring = world.plan()
    headers = [update.message.header.encode() for update in south.train(plan, plan_hash, ring)]
    silent = south.propose(plan, plan_hash, headers)
    await world.deliver(south.name, Verb.PROPOSE, silent)
    await world.run_round(north)
    await world.pass_time(plan.expires - world.clock.now + 1_000)
    assert told(world)[0].version == 2
    assert told(world)[0].left_out == {"late": short_id(silent.id)}


@pytest.mark.long_cases
@pytest.mark.parametrize("name", [RESULTS_DOCUMENT, PLAN_DOCUMENT])
async def test_a_stored_message_without_a_header_is_reported_as_corrupt_state(world: World, name: str) -> None:
    north = ScriptedGateway(world.fleet, "north", ["a", "b", "c"])
    await world.join(north)
    await world.run_round(north)
    world.store.put_document(name, b"")
    with pytest.raises(CorruptStateError, match="is corrupt"):
        await world.restart()
