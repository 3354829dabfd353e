"""The stages of a round, from its plan to its end."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest
from fleetfed_testing.coordinator_harness import World, plain_rounds
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.cloud_coordinator.coordinator.config import ReleaseConfig, StorageConfig
from fleetfed.cloud_coordinator.coordinator.round.observer import Findings, Observer
from fleetfed.cloud_coordinator.coordinator.round.result import ClosedRound
from fleetfed.shared.control.states import State
from fleetfed.shared.wire.messages import Command, Outcome
from fleetfed.shared.wire.topics import Verb


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    world = World(tmp_path)
    yield world
    world.coordinator.machine.validate()
    await world.close()


@pytest.mark.long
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


@pytest.mark.long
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


class Witness(Observer):
    """Records each call, and whether a transaction was open."""

    def __init__(self, world: World) -> None:
        self._store = world.store
        self.calls: list[tuple[str, str, bool]] = []
        world.coordinator.observers.append(self)

    async def prepare(self, result: ClosedRound) -> None:
        self.calls.append(("prepare", result.record.outcome, self._store.in_transaction))

    def record(self, result: ClosedRound) -> Findings:
        self.calls.append(("record", result.record.outcome, self._store.in_transaction))
        return Findings(report={"witnessed": result.record.participants})

    def warnings(self) -> list[str]:
        return [f"{len(self.calls)} calls"]


@pytest.mark.long
async def test_an_observer_prepares_before_the_transaction_and_records_every_outcome_inside_it(world: World) -> None:
    witness, north = Witness(world), ScriptedGateway(world.fleet, "north", ["a", "b", "c"])
    await world.join(north)
    await world.run_round(north)
    await world.ask(Command.ROUND_ABORT)
    assert witness.calls == [
        ("prepare", "committed", False),
        ("record", "committed", True),
        ("record", "aborted", True),
    ]
    status = (await world.ask(Command.ROUND_STATUS)).result
    assert [row["witnessed"] for row in status["history"]] == [3, 0]
    assert "3 calls" in status["warnings"]


@pytest.mark.long
async def test_a_hold_that_arrives_while_a_release_is_prepared_prevents_that_release(tmp_path: Path) -> None:
    world = World(tmp_path, release=ReleaseConfig(every=1))

    class Operator(Witness):
        async def prepare(self, result: ClosedRound) -> None:
            registry.change_releases(replace(registry.releases, held=True))

    north, registry = ScriptedGateway(world.fleet, "north", ["a", "b", "c"]), world.coordinator.registry
    await world.join(north)
    await world.run_round(north)
    await world.run_round(north)
    assert registry.released_version == 2
    Operator(world)
    await world.run_round(north)
    assert (world.manifest().version, registry.released_version) == (4, 2)
    await world.close()


@pytest.mark.parametrize(("rounds", "kept"), [(0, [1, 7, 8, 9, 10]), (12, [*range(1, 11)])])
@pytest.mark.long
async def test_history_is_trimmed_unless_a_run_of_fixed_length_counts_it(
    tmp_path: Path, rounds: int, kept: list[int]
) -> None:
    storage = StorageConfig(keep_versions=2, keep_rounds=2, keep_history=3)
    world = World(tmp_path, rounds=plain_rounds(weight_cap=50, rounds=rounds), storage=storage)
    try:
        await world.join(north := ScriptedGateway(world.fleet, "north", ["a", "b", "c"]))
        for _ in range(9):
            await world.run_round(north)
        assert sorted(each.number for each in world.store.rounds(limit=20)) == kept
        await world.restart()
        await world.join(north)
        await world.run_round(north)
        assert (world.manifest().version, world.store.history(11).rounds) == (11, 10)
    finally:
        await world.close()
