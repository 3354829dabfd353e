"""The coordinator of a simulation: its optimizer, its privacy account, and the rounds of a real one."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.scripted_gateway import ScriptedGateway
from fleetfed_testing.simulated_digits import run
from fleetfed_testing.trainers import HeavyBall
from fleetfed_testing.training_jobs import Fixed

from fleetfed import Run
from fleetfed.cloud_coordinator.coordinator.training.step import StepError
from fleetfed.device.training.trainer import Trained
from fleetfed.models.pytorch.tensors import build_from_tensors
from fleetfed.sdk.simulation.server import recorded_rounds
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.table import read_weights
from fleetfed.shared.wire.messages import Command


@pytest.mark.long
def test_custom_optimizer_keeps_its_state_as_object_or_factory() -> None:
    same = (HeavyBall(), "fleetfed_testing.trainers:HeavyBall", {"name": "momentum", "beta1": 0.5})
    (file,) = {run(server=each).sha256 for each in same}
    assert file != run().sha256


class Hoarding:
    def __init__(self) -> None:
        self.means: list[Any] = []

    def step(self, mean: Any) -> Any:
        self.means.append(mean)
        return mean


@pytest.mark.long
def test_unserializable_optimizer_state_raises_step_error() -> None:
    with pytest.raises(StepError, match="means has type list"):
        run(server=f"{__name__}:Hoarding")


@pytest.mark.parametrize("seed", [1, 2, 3])
@pytest.mark.long
def test_a_model_of_four_weights_converges(seed: int) -> None:
    file, card = build_from_tensors({"w": np.array([0.5, -0.7, 0.9]), "b": np.zeros(1)}, name="line", classes=0)

    class Solving(Fixed):
        def train(self, task: Any) -> Trained:
            return Trained.from_tensors(task, {"w": [1, 2, 3], "b": [0.5]}, examples=80, training_loss=0.0)

    with pytest.warns(UserWarning, match="round 1: the step was scaled"):
        result = run(20, Run(model=file, card=card), trainer=lambda *_: Solving(None), seed=seed)
    np.testing.assert_allclose(read_weights(result.model, card.table), [0.5, 1, 2, 3], atol=0.01)


@pytest.mark.long
def test_dp_rounds_spend_epsilon_until_device_budgets_are_exhausted() -> None:
    privacy = {"noise_multiplier": 5.0, "participations": 2, "clip": 0.1, "epsilon": 8.0}
    with pytest.warns(UserWarning, match="privacy_budget"):
        result = run(3, privacy=privacy)
    assert 0 < result.history[0]["epsilon"] < result.history[1]["epsilon"] < 8
    with pytest.raises(ConfigError, match="cannot be continued"):
        run(1, result, privacy=privacy)


@pytest.mark.long
def test_private_run_continues_without_noise_only_if_privacy_is_turned_off() -> None:
    private = run(1, privacy={"noise_multiplier": 5.0, "clip": 0.1})
    with pytest.raises(ConfigError, match="privacy=False"):
        run(1, private)
    continued = run(1, run(1, private, privacy=False))
    assert [row["epsilon"] for row in continued.history[1:]] == [None, None]


@pytest.mark.long
def test_private_run_after_a_round_without_noise_states_only_its_spending() -> None:
    privacy = {"noise_multiplier": 5.0, "clip": 0.1}
    mixed = run(1, run(1), privacy=privacy)
    assert mixed.history[-1]["epsilon"] is None
    assert mixed.history[-1]["epsilon_spent"] > 0
    with pytest.raises(ConfigError, match="cannot be continued"):
        run(1, mixed, privacy=privacy)


@pytest.mark.long
async def test_recorded_rounds_returns_coordinator_plans_and_contributors(world: World, north: ScriptedGateway) -> None:
    hashes = []
    await world.ask(Command.ROUND_START, rounds=3)
    for devices in (["a", "b", "c"], ["a", "c"]):
        north.devices = devices
        hashes.append(world.plan()[1])
        await world.run_round(north)
    await world.ask(Command.ROUND_ABORT)
    await world.close()
    found = recorded_rounds(world.config.state)
    assert [(planned.signed.hash, set(planned.contributors or ())) for planned in found] == [
        (hashes[0], {"a", "b", "c"}),
        (hashes[1], {"a", "c"}),
    ]


def test_replay_without_a_database_fails_and_creates_none(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"has no coordinator\.db"):
        recorded_rounds(tmp_path)
    assert not list(tmp_path.iterdir())
