"""Without a validation set, long steps lead to the faulty device after a pause."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.cloud_coordinator.coordinator.training.step_limit import RunProgress, StepLimit
from fleetfed.shared.control.states import State
from fleetfed.shared.wire.messages import Command
from fleetfed.shared.wire.topics import Verb
from tests.cloud_coordinator.coordinator.modes.rounds import secure_settings
from tests.cloud_coordinator.coordinator.training.test_guard import waiting_for
from tests.cloud_coordinator.coordinator.training.test_ruin import suspects
from tests.cloud_coordinator.coordinator.training.test_votes import HONEST, tie

PAUSED_AT = RunProgress(first_round=1, versions=8, is_searching=False)
DEVICES = "abcdef"


async def play(world: World, *, culprits: str = "", accuracy: float = 0.9) -> bool:
    """Play a round in which the culprits send long updates. Return whether it published a version."""
    await world.pass_time(60_000)
    site = ScriptedGateway(world.fleet, "north", DEVICES)
    plan, plan_hash, ring = world.plan()
    before = world.manifest().version
    meta = ring.meta.encode(replace(HONEST, holdout_score=accuracy, comparison=tie(accuracy), log2_rms=(-6.0, -6.0)))
    headers = []
    for device in sorted(set(DEVICES) - set(world.quarantined())):
        values = np.full(ring.layout.dimension, ring.limit(1) if device in culprits else ring.limit(1) // 100, np.int16)
        update = site.update(device, plan, plan_hash, ring, words=ring.layout.pack(values, meta))
        headers.append(update.message.header.encode())
    await world.deliver("north", Verb.PROPOSE, site.propose(plan, plan_hash, headers))
    commit, commit_hash, _ = world.commits("north")[-1]
    await world.deliver("north", Verb.REVEAL, site.reveal(plan, ring, commit, commit_hash))
    return world.manifest().version > before


@pytest.fixture
async def paused(tmp_path: Path) -> AsyncIterator[World]:
    world = World(tmp_path, rounds=secure_settings(start_when=3))
    await world.join(ScriptedGateway(world.fleet, "north", DEVICES))
    for _ in range(5):
        await play(world)
    assert await play(world, culprits="e"), "a long step alone may be news"
    await play(world, culprits="e", accuracy=0.2)
    assert "`fleetfed round resume` to search for it" in await waiting_for(world)
    yield world
    await world.close()


@pytest.mark.long
async def test_search_after_a_resume_names_the_device_and_quarantines_nobody(paused: World) -> None:
    await paused.restart()
    await paused.join(ScriptedGateway(paused.fleet, "north", DEVICES))
    await paused.ask(Command.ROUND_RESUME)
    published = [await play(paused, culprits="e") for _ in range(10)]
    assert (published[0], published[-1], suspects(paused)) == (False, True, ["e"])
    assert not paused.coordinator.quarantine.devices


@pytest.mark.long
async def test_new_run_has_no_limit(paused: World) -> None:
    await paused.ask(Command.ROUND_START)
    assert await play(paused, culprits="e")


@pytest.mark.long
async def test_new_data_that_lower_the_restored_score_lift_the_limit(paused: World) -> None:
    await paused.ask(Command.ROUND_RESUME)
    assert await play(paused, culprits=DEVICES, accuracy=0.4)
    assert paused.state() is not State.PAUSED


@pytest.mark.long
async def test_search_that_finds_nobody_pauses_once_and_lifts_the_limit(paused: World) -> None:
    await paused.ask(Command.ROUND_RESUME)
    assert not any([await play(paused, culprits=DEVICES) for _ in range(10)])
    assert "the search found no device" in await waiting_for(paused)
    await paused.ask(Command.ROUND_RESUME)
    assert await play(paused, culprits=DEVICES)


@pytest.mark.long
async def test_short_first_step_sets_no_limit(tmp_path: Path) -> None:
    world = World(tmp_path, rounds=secure_settings(start_when=3))
    await world.join(ScriptedGateway(world.fleet, "north", DEVICES))
    await play(world)
    await play(world, culprits=DEVICES)
    await play(world, culprits=DEVICES, accuracy=0.2)
    assert "no single device stands out" in await waiting_for(world)
    await world.close()


@pytest.mark.parametrize(("steps", "rms"), [([4, 1], 2), ([3, 1], None), ([1] * 5 + [9], None), ([], None)])
def test_limit_needs_a_recent_step_that_stands_out(steps: list[float], rms: float | None) -> None:
    limit = StepLimit.after_divergence(steps, PAUSED_AT)
    assert (limit and limit.rms) == rms


@pytest.mark.parametrize("is_searching", [False, True])
def test_limit_ends_with_the_search(is_searching: bool) -> None:
    later = replace(PAUSED_AT, versions=40, is_searching=is_searching)
    assert StepLimit(rms=1, first_round=1, ends_at=0).applies_to(later) == is_searching
