"""Covers the cooldown in a coordinator: which rounds it shortens, and what the guard makes of it."""

from __future__ import annotations

from pathlib import Path

import pytest
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.shared.control.states import State
from fleetfed.shared.wire.messages import Command
from tests.cloud_coordinator.coordinator.modes.rounds import secure_settings
from tests.cloud_coordinator.coordinator.round.test_guard import ScriptedEvaluator, judged_by, rounds, waiting_for
from tests.cloud_coordinator.coordinator.round.test_long_steps import DEVICES, play, suspects

EIGHT_ROUNDS = [1, 1, 1, 1, 1, 1, 2 / 3, 1 / 3]
SWINGING_THEN_COOLED = [0.3, 0.4, 0.5, 0.5, 0.45, 0.65, 0.75, 0.8]


async def factors(world: World) -> list[float]:
    rows = (await world.ask(Command.ROUND_STATUS)).result["history"]
    return [row["step_factor"] for row in rows if row["version"]]


@pytest.mark.parametrize(
    ("config", "expected"),
    [
        (RoundConfig(rounds=8), EIGHT_ROUNDS),
        (RoundConfig(rounds=20), [1] * 15 + [5 / 6, 4 / 6, 3 / 6, 2 / 6, 1 / 6]),
        (RoundConfig(rounds=8, cooldown=1), [left / 9 for left in range(8, 0, -1)]),
        (RoundConfig(rounds=8, cooldown=0), [1] * 8),
        (RoundConfig(rounds=7), [1] * 7),
        (RoundConfig(rounds=0), [1] * 100),
    ],
)
def test_step_falls_linearly_only_at_the_end_of_a_long_limited_run(config: RoundConfig, expected: list[float]) -> None:
    assert [config.step_factor(made) for made in range(len(expected))] == pytest.approx(expected)


@pytest.mark.long
async def test_cooldown_continues_after_an_abort_a_pause_and_a_restart(world: World, north: ScriptedGateway) -> None:
    await world.ask(Command.ROUND_START, rounds=8)
    await world.pass_time(2_000)
    for _ in range(7):
        await world.run_round(north)
    await world.ask(Command.ROUND_ABORT)
    await world.restart()
    await world.join(north)
    await world.ask(Command.ROUND_RESUME)
    await world.pass_time(2_000)
    await world.run_round(north)
    assert world.state() is State.FINISHED
    assert await factors(world) == pytest.approx(EIGHT_ROUNDS)


@pytest.mark.long
async def test_each_repeat_cools_anew(world: World, north: ScriptedGateway) -> None:
    await rounds(world, north, 8, repeat=10.0)
    await world.pass_time(11_000)
    for _ in range(8):
        await world.run_round(north)
    assert await factors(world) == pytest.approx(2 * EIGHT_ROUNDS)


@pytest.mark.long
@pytest.mark.parametrize(("next_scores", "state"), [((0.4, 0.35), State.FINISHED), ((0.1, 0.1), State.PAUSED)])
async def test_run_after_a_cooled_release_pauses_only_far_below_the_level_of_full_steps(
    world: World, north: ScriptedGateway, next_scores: tuple[float, float], state: State
) -> None:
    judged_by(world, ScriptedEvaluator(*SWINGING_THEN_COOLED, *next_scores))
    await rounds(world, north, 8)
    cooled = world.manifest()
    await rounds(world, north, 2)
    assert world.state() is state
    assert world.manifest().releases[0].sha256 == cooled.sha256


@pytest.mark.long
async def test_drop_within_a_cooldown_is_judged_by_the_checkpoint_alone(world: World, north: ScriptedGateway) -> None:
    judged_by(world, ScriptedEvaluator(0.3, 0.35, 0.6, 0.8, 0.9, 0.9, 0.4, 0.4))
    await rounds(world, north, 8, cooldown=0.7)
    assert world.state() is State.PAUSED


@pytest.mark.long
async def test_run_that_diverges_after_a_cooled_release_keeps_full_honest_steps_when_resumed(tmp_path: Path) -> None:
    world = World(tmp_path, rounds=secure_settings(start_when=3, rounds=8, cooldown=1.0))
    await world.join(ScriptedGateway(world.fleet, "north", DEVICES))
    for _ in range(8):
        await play(world)
    await world.ask(Command.ROUND_ABORT)
    assert world.state() is State.FINISHED
    await world.ask(Command.ROUND_START, rounds=100, cooldown=0.25)
    for _ in range(3):
        await play(world, culprits="e", accuracy=0.2)
        if world.state() is State.PAUSED:
            break
    # The checkpoint's step was cooled to two ninths, so an honest step is over three times as long.
    assert "Version 8 is restored" in await waiting_for(world)
    await world.ask(Command.ROUND_RESUME)
    assert await play(world)
    published = [await play(world, culprits="e") for _ in range(10)]
    assert (published[0], published[-1], suspects(world)) == (False, True, ["e"])
    await world.close()
