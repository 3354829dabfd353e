"""Covers the default server optimizer in `simulate`."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.simulated_digits import run
from safetensors.numpy import load

from fleetfed import Run
from fleetfed.device.training.trainer import Trained, TrainingTask
from fleetfed.models.pytorch.tensors import build_from_tensors

GOAL = np.random.default_rng(1).normal(0, 0.1, (200, 100)).astype(np.float32)


@dataclass
class Approaching:
    """A custom trainer that moves the weights by a fraction of their distance from the goal."""

    rate: float

    def prepare(self, card: object) -> str:
        return ""

    def train(self, task: TrainingTask) -> Trained:
        w = task.tensors()["w"]
        return Trained.from_tensors(task, {"w": w + self.rate * (GOAL - w)}, examples=80, training_loss=0.0)


def approach(rounds: int, rate: float, start: Run | None = None, **settings: Any) -> Run:
    file, card = build_from_tensors({"w": np.zeros_like(GOAL)}, name="far", classes=100)
    start = start or Run(model=file, card=replace(card, arrived_trained=False))
    return run(rounds, start, trainer=lambda *_: Approaching(rate), cooldown=0, **settings)


def remaining(result: Run) -> float:
    return float(np.linalg.norm(load(result.model)["w"] - GOAL) / np.linalg.norm(GOAL))


@pytest.mark.long
def test_default_needs_half_of_fedavgs_rounds_at_a_low_learning_rate() -> None:
    assert remaining(approach(12, 0.02, mode="plain")) < remaining(approach(24, 0.02, mode="plain", server="fedavg"))


@pytest.mark.long
def test_default_converges_at_a_learning_rate_that_overshoots() -> None:
    assert remaining(approach(16, 1.7, mode="plain")) < 0.05


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, "nesterov"),
        ({"server": "fedavg"}, "fedavg"),
        ({"privacy": {"noise_multiplier": 5.0, "clip": 0.1}}, "fedavg"),
        ({"privacy": {"noise_multiplier": 5.0, "clip": 0.1}, "server": "nesterov"}, "nesterov"),
        ({"scaffold": True, "momentum": 0}, "fedavg"),
        ({"robust": "median", "mode": "plain"}, "fedavg"),
        ({"combine": lambda updates: np.median([delta for _, delta in updates.values()], axis=0)}, "fedavg"),
    ],
)
def test_history_names_the_optimizer_in_use(settings: dict[str, Any], expected: str) -> None:
    assert run(1, **settings).history[0]["server_optimizer"] == expected


@pytest.mark.long
def test_model_that_can_forget_keeps_plain_fedavg() -> None:
    start = approach(1, 0.02)
    trained = Run(model=start.model, card=replace(start.card, arrived_trained=True))
    assert approach(3, 0.02, trained).sha256 == approach(3, 0.02, trained, server="fedavg").sha256


@pytest.mark.long
def test_continued_run_keeps_its_momentum() -> None:
    assert approach(2, 0.02, approach(2, 0.02)).sha256 == approach(4, 0.02).sha256


@pytest.mark.long
def test_coarse_patch_with_momentum_is_not_measured_as_the_sketchs_noise() -> None:
    first = approach(5, 0.002, update_bytes=4000, server="nesterov")
    assert not first.state.is_residual_random
    second = approach(1, 0.002, first, update_bytes=4000, server="nesterov")
    assert first.clips is not None
    assert second.clips is not None
    assert second.clips.undone == first.clips.undone


@pytest.mark.long
def test_momentum_never_makes_a_patch_exceed_its_budget() -> None:
    result = run(5, update_bytes=300, server="nesterov")
    assert not any("patch" in row["limits"] for row in result.history)
    assert max(row["bytes_down"] / row["contributors"] for row in result.history) <= 300


def test_budget_below_the_default_sketch_gets_plain_fedavg() -> None:
    assert approach(1, 0.02, update_bytes=4000).history[0]["server_optimizer"] == "fedavg"
