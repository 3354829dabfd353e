"""DP ends only on request, and no epsilon is stated after a round without noise."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.coordinator_harness import World, plain_rounds
from fleetfed_testing.scripted_gateway import ScriptedGateway
from fleetfed_testing.signed_fleet import SignedFleet

from fleetfed.cloud_coordinator.coordinator.machine.events import StartRequested
from fleetfed.shared.trust.policy import UNRESTRICTED_POLICY
from fleetfed.shared.wire.messages import Command

pytest.importorskip("dp_accounting")

PRIVACY = {"participations": 10, "clip": 0.01}


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    fleet = SignedFleet(policy=UNRESTRICTED_POLICY, predictable=True)
    world = World(tmp_path, fleet=fleet, rounds=plain_rounds(cohort_cap=20), autostart=False)
    yield world
    await world.close()


async def train(world: World, rounds: int, **settings: Any) -> None:
    assert (await world.ask(Command.ROUND_START, rounds=rounds, **settings)).detail == ""
    gateway = ScriptedGateway(world.fleet, "north", [f"d{i}" for i in range(8)])
    await world.join(gateway)
    for _ in range(rounds):
        await world.run_round(gateway)


@pytest.mark.long
@pytest.mark.parametrize("settings", [{}, {"rounds": 1, "repeat": 60}])
@pytest.mark.parametrize("has_trained", [True, False])
async def test_start_without_dp_after_a_private_run_is_rejected(
    world: World, settings: dict[str, int], has_trained: bool
) -> None:
    if has_trained:
        await train(world, 1, privacy=PRIVACY)
    else:
        await world.ask(Command.ROUND_START, privacy=PRIVACY)
    await world.restart()
    before = world.coordinator.machine.run
    assert "--set privacy=none" in (await world.ask(Command.ROUND_START, **settings)).detail
    assert world.coordinator.machine.run == before


@pytest.mark.long
async def test_run_without_dp_that_no_command_started_pauses_before_its_first_round(world: World) -> None:
    await train(world, 1, privacy=PRIVACY)
    world.coordinator.executor.handle(StartRequested(world.config.rounds))
    await world.pass_time(2_000)
    status = (await world.ask(Command.ROUND_STATUS)).result
    assert (status["state"], status["round"]) == ("paused", 1)
    assert "--set privacy=none" in status["waiting_for"]


@pytest.mark.long
@pytest.mark.parametrize("off", ["none", False, None])
async def test_turning_dp_off_lasts_until_the_next_private_run(world: World, off: object) -> None:
    await train(world, 1, privacy=PRIVACY)
    await train(world, 1, privacy=off)
    await world.restart()
    await train(world, 1)
    await train(world, 1, privacy=PRIVACY)
    assert (await world.ask(Command.ROUND_START)).error == "privacy_budget"


@pytest.mark.long
@pytest.mark.parametrize("runs", [(PRIVACY, False), (False, PRIVACY)])
async def test_rounds_without_noise_remove_the_epsilon_even_after_pruning(world: World, runs: tuple[Any, Any]) -> None:
    for privacy in runs:
        await train(world, 2, privacy=privacy)
    world.store.forget_history(below=4)
    await world.restart()
    status = (await world.ask(Command.ROUND_STATUS)).result
    version = (await world.ask(Command.MODEL_SHOW)).result
    for statement in (status["privacy"], status["history"][-1], version["privacy"], version["metrics"]):
        assert statement.get("epsilon") is None
        assert statement["rounds_without_privacy"] >= 2
        assert 0 < statement["epsilon_spent"] < 8


@pytest.mark.long
async def test_version_from_before_dp_was_turned_off_keeps_its_epsilon(world: World) -> None:
    await train(world, 1, privacy=PRIVACY)
    await train(world, 1, privacy=False)
    assert (await world.ask(Command.MODEL_SHOW, version=2)).result["privacy"]["epsilon"] > 0


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("earlier_rounds", "settings", "end"),
    [
        (0, {}, "10 more rounds, in run 4, on day 22"),
        (2, {}, "8 more rounds, in run 3, on day 15"),
        (0, {"selection": {"fraction": 0.5}}, "20 more rounds, in run 7, on day 43"),
        (0, {"privacy": PRIVACY | {"separation": 3}}, "30 more rounds, in run 10"),
        (0, {"privacy": {"noise_multiplier": 5.0, "epsilon": 1.3}}, "2 more rounds, in run 1, on day 1"),
        (0, {"rounds": 0, "repeat": 0, "interval": 86_400}, "10 more rounds, on day 10"),
        (0, {"rounds": 0, "early_stopping": 2}, "10 more rounds"),
    ],
)
async def test_scheduled_private_start_says_when_the_budget_ends(
    world: World, earlier_rounds: int, settings: dict[str, Any], end: str
) -> None:
    if earlier_rounds:
        await train(world, earlier_rounds, privacy=PRIVACY)
    weekly: dict[str, Any] = {"rounds": 3, "repeat": 604_800, "privacy": PRIVACY}
    started = (await world.ask(Command.ROUND_START, **(weekly | settings))).result
    assert f"ends after about {end}" in " ".join(started["warnings"])


@pytest.mark.long
async def test_repeated_private_run_logs_the_rest_of_its_budget(world: World, caplog: pytest.LogCaptureFixture) -> None:
    await train(world, 2, privacy=PRIVACY, repeat=5)
    await world.pass_time(6_000)
    assert world.plan()[0].privacy is not None
    assert "about 8 more rounds" in caplog.text


@pytest.mark.long_cases
@pytest.mark.parametrize("version", [1, 2])
async def test_rollback_keeps_the_cost_of_all_rounds_in_the_manifest(world: World, version: int) -> None:
    await train(world, 1, privacy=PRIVACY)
    await train(world, 1, privacy=False)
    spent = world.manifest().metrics["epsilon_spent"]
    assert (await world.ask(Command.MODEL_ROLLBACK, version=version)).error == ""
    metrics = world.manifest().metrics
    assert (metrics.get("epsilon"), metrics["epsilon_spent"], metrics["rounds_without_privacy"]) == (None, spent, 2)
