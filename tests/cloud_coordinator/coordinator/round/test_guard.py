"""Divergence stops the rounds: what is published, what an operator reads, and how training resumes."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

import pytest
from fleetfed_testing.coordinator_harness import World, plain_rounds
from fleetfed_testing.scripted_gateway import ScriptedGateway
from fleetfed_testing.small_models import with_output, write_model

from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.shared.control.states import State
from fleetfed.shared.model.card import ModelCard, Task
from fleetfed.shared.wire.messages import Command, DeclineReason, Outcome
from fleetfed.shared.wire.topics import Verb

GOOD = [0.9, 0.95, 0.94, 0.96, 0.95]


class ScriptedEvaluator:
    """Says of one version after the other what the test wants. The release keeps its score, which is 0.3 at first."""

    def __init__(self, *accuracies: float) -> None:
        self.accuracies = list(accuracies)
        self.loss = 0.5
        self.scores: dict[bytes, float] = {}
        self.released: Callable[[], bytes] = bytes

    def evaluate(self, file: bytes, card: ModelCard) -> dict[str, float]:
        sha256 = hashlib.sha256(file).digest()
        if sha256 != self.released():
            self.scores[sha256] = self.accuracies.pop(0)
        return {card.metric: self.scores.get(sha256, 0.3), "loss": self.loss}


_Evaluator = TypeVar("_Evaluator", bound=ScriptedEvaluator)


def settings(**changes: object) -> RoundConfig:
    return plain_rounds(**{"weight_cap": 50, "start_when": 3, **changes})


def judged_by(world: World, evaluator: _Evaluator) -> _Evaluator:
    world.coordinator.versions.evaluator = evaluator  # type: ignore[assignment]
    evaluator.released = lambda: (
        active.release.sha256 if (active := world.coordinator.registry.releases.active) else b""
    )
    return evaluator


async def rounds(world: World, north: ScriptedGateway, count: int, **given: Any) -> None:
    """Start a run and play its rounds until it ends or stops."""
    assert (await world.ask(Command.ROUND_START, rounds=count, **given)).error == ""
    # After an aborted round the next one waits a moment.
    await world.pass_time(2_000)
    for number in range(count):
        if world.coordinator.machine.state is State.COLLECTING:
            await world.run_round(north, seed=number)


async def waiting_for(world: World) -> str:
    return str((await world.ask(Command.ROUND_STATUS)).result["waiting_for"])


@pytest.mark.long
async def test_a_version_that_diverged_on_the_validation_set_is_undone(world: World, north: ScriptedGateway) -> None:
    judged_by(world, ScriptedEvaluator(*GOOD, 0.1, 0.1))
    await rounds(world, north, 5)
    good = world.manifest()
    await rounds(world, north, 3, training={"learning_rate": 1000.0})
    assert world.manifest().sha256 == good.sha256
    assert world.coordinator.machine.state is State.PAUSED
    assert world.end().outcome is Outcome.ABORTED
    told = await waiting_for(world)
    assert "from 0.95 to 0.1" in told
    assert "training.learning_rate = 1000.0" in told
    assert world.coordinator.history[-1].reason in told

    await world.restart()
    await world.join(north)
    assert world.coordinator.machine.run.diverged
    assert await waiting_for(world) == told
    judged_by(world, ScriptedEvaluator(0.1, 0.1, 0.94))
    assert (await world.ask(Command.ROUND_RESUME)).error == ""
    await world.run_round(north)
    await world.run_round(north)
    assert world.manifest().sha256 == good.sha256
    assert world.coordinator.machine.state is State.PAUSED

    await rounds(world, north, 1)
    assert world.manifest().metrics["accuracy"] == 0.94
    assert not world.coordinator.machine.run.diverged


@pytest.mark.long
async def test_pause_lists_a_setting_last_if_it_was_changed_back(world: World, north: ScriptedGateway) -> None:
    judged_by(world, ScriptedEvaluator(*GOOD, 0.9, 0.9, 0.1, 0.1))
    await rounds(world, north, 5)
    await rounds(world, north, 1, training={"learning_rate": 5.0})
    await rounds(world, north, 1)
    await rounds(world, north, 2, training={"learning_rate": 5.0})
    assert "training.learning_rate = null, training.learning_rate = 5.0. " in await waiting_for(world)


@pytest.mark.long
async def test_holdout_divergence_restores_the_last_good_version(world: World, north: ScriptedGateway) -> None:
    north.correct = 9
    await rounds(world, north, 6)
    good = world.manifest()
    await world.ask(Command.ROUND_START, rounds=1, training={"learning_rate": 100.0})
    await world.run_round(north, then_compare=False)
    diverged = world.manifest()
    north.correct = 1
    await world.pass_time(250)
    await world.run_round(north)
    await rounds(world, north, 2)
    restored = world.manifest()
    assert restored.version == diverged.version + 2
    assert restored.sha256 == good.sha256
    told = await waiting_for(world)
    assert f"Version {good.version} is restored" in told
    assert "training.learning_rate = 100.0" in told
    listed = {row["version"]: row["metrics"] for row in (await world.ask(Command.MODEL_LIST)).result["versions"]}
    assert listed[diverged.version]["holdout_accuracy"] == 0.1
    assert listed[good.version]["holdout_accuracy"] == 0.9
    await world.restart()
    assert world.coordinator.machine.state is State.PAUSED
    await world.join(north)
    north.correct = 9
    await rounds(world, north, 1)
    assert world.manifest().parent == restored.version


@pytest.mark.long
async def test_divergence_report_names_newly_enabled_dp_noise_as_the_cause(
    world: World, north: ScriptedGateway
) -> None:
    pytest.importorskip("dp_accounting")
    judged_by(world, ScriptedEvaluator(*GOOD, 0.1, 0.1))
    await rounds(world, north, 5)
    private: dict[str, Any] = {
        "aggregation": {"weight_cap": 1},
        "privacy": {"noise_multiplier": 20.0, "participations": 10},
    }
    await rounds(world, north, 2, **private)
    assert "privacy.noise_multiplier = 20.0" in await waiting_for(world)


@pytest.mark.long
async def test_rounds_continue_if_stop_at_divergence_is_disabled(world: World, north: ScriptedGateway) -> None:
    judged_by(world, ScriptedEvaluator(*GOOD, 0.1, 0.1, 0.1))
    await rounds(world, north, 5)
    before = world.manifest().version
    await rounds(world, north, 3, stop_at_divergence=False)
    assert world.manifest().version == before + 3
    assert world.coordinator.machine.state is State.FINISHED


@pytest.mark.long_cases
@pytest.mark.parametrize("loss", [math.nan, math.inf])
async def test_version_with_non_finite_loss_is_never_published(
    world: World, north: ScriptedGateway, loss: float
) -> None:
    judged_by(world, ScriptedEvaluator(0.2)).loss = loss
    before = world.manifest()
    await rounds(world, north, 1, stop_at_divergence=False)
    assert world.manifest() == before
    assert "not finite" in await waiting_for(world)


@pytest.mark.long
async def test_a_negative_loss_that_is_monitored_pauses_nothing(world: World, north: ScriptedGateway) -> None:
    judged_by(world, ScriptedEvaluator(*[0.9] * 5)).loss = -0.8
    await rounds(world, north, 1, monitor="loss")
    await rounds(world, north, 3, monitor="loss")
    assert world.coordinator.machine.state is State.FINISHED


@pytest.mark.long
async def test_training_that_diverges_on_most_devices_stops_the_rounds(world: World, north: ScriptedGateway) -> None:
    north.correct = 9
    await rounds(world, north, 6)
    good = world.manifest()
    assert (await world.ask(Command.ROUND_START, rounds=3, training={"learning_rate": 50.0})).error == ""
    await world.run_round(north)
    plan, plan_hash, _ = world.plan()
    proposal = north.propose(plan, plan_hash, [], declined={DeclineReason.DIVERGED.value: 3})
    await world.deliver("north", Verb.PROPOSE, proposal)
    assert world.coordinator.machine.state is State.PAUSED
    assert "training diverged on 3 of the 3 devices" in await waiting_for(world)
    assert "training.learning_rate = 50.0" in await waiting_for(world)
    # Nobody has measured the latest version, and now nobody can.
    assert world.manifest().sha256 == good.sha256


@pytest.mark.long
async def test_published_model_resets_the_divergence_baseline(
    world: World, north: ScriptedGateway, tmp_path: Path
) -> None:
    judged_by(world, ScriptedEvaluator(*GOOD, 0.2, 0.3))
    await rounds(world, north, 5)
    answer = await world.publish(write_model(tmp_path / "other", seed=2))
    await rounds(world, north, 1)
    assert world.manifest().version == answer.result["version"] + 1


@pytest.mark.long
async def test_regression_model_divergence_is_detected_by_its_error(
    world: World, north: ScriptedGateway, tmp_path: Path
) -> None:
    path = write_model(tmp_path / "numbers", seed=2)
    card = ModelCard.decode(path.with_suffix(".card").read_bytes())
    numbers = with_output(card, task=Task.REGRESSION, classes=0, class_names=())
    path.with_suffix(".card").write_bytes(numbers.encode())
    judged_by(world, ScriptedEvaluator(9.0, 1.0, 0.5, 9.0, 9.0, 0.5))
    assert (await world.publish(path)).error == ""
    await rounds(world, north, 2)
    await world.ask(Command.RELEASE_PROMOTE, version=4)
    await rounds(world, north, 2)
    assert world.manifest().metrics["error"] == 0.5, "the release is restored"
    assert "the error went from 0.5 to 9" in await waiting_for(world)
