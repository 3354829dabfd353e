"""Covers each strategy in the setting of its paper: the paper's claim holds, and does not without the strategy.

Experiments with quadratic functions are as published. Those with images keep the paper's kind of split, attack and
hyperparameters, on scikit-learn's digits.
"""

from __future__ import annotations

import functools
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest
from fleetfed_testing.simulated_digits import DIGITS, run
from fleetfed_testing.training_jobs import Fixed, trained

from fleetfed import Run, partition
from fleetfed.device.config import DeviceConfig, DeviceEndpoint
from fleetfed.device.training.data import TrainingData
from fleetfed.device.training.tflite import TfliteTrainer
from fleetfed.device.training.trainer import Trained, Trainer, TrainingTask
from fleetfed.models.pytorch.tensors import build_from_tensors
from fleetfed.sdk.models import as_run
from fleetfed.shared.aggregate import robust
from fleetfed.shared.model.table import read_weights

FREE: dict[str, Any] = {"mode": "plain", "policy": {"same_work": False, "largest_step": 0.0}}
"""The papers have neither secure aggregation nor a policy."""
EXACT: dict[str, Any] = {**FREE, "clips": {"bits": 16, "reach": 1e6}, "patch": {"bits": 16}}
X, Y = DIGITS.x[:1400], DIGITS.y[:1400]
PAPER: dict[str, Any] = {**FREE, "validation": (DIGITS.x[1400:], DIGITS.y[1400:]), "holdout": 0, "momentum": 0}
NOWHERE, BROKER = Path("/nonexistent"), DeviceEndpoint(host="none")


@dataclass
class Quadratic:
    """A device that descends on ``curvature / 2 * w**2 + slope * w``, one step for each epoch."""

    curvature: float
    slope: float

    def prepare(self, card: object) -> str:
        return ""

    def train(self, task: TrainingTask) -> Trained:
        w: Any
        w, velocity, training = task.tensors()["w"], np.zeros(1), task.training
        correction = 0 if task.correction is None else task.correction
        for _ in range(training.epochs):
            velocity = training.momentum * velocity + self.curvature * w + self.slope + correction
            w = w - training.learning_rate * velocity
        return Trained.from_tensors(task, {"w": w}, examples=1000, training_loss=0.0, steps=training.epochs)


class Gaussian(Fixed):
    """A Byzantine device."""

    def train(self, task: TrainingTask) -> Trained:
        return replace(trained(examples=70), delta=task.rng.normal(0, 200, task.card.parameters).astype(np.float32))


def minimum_found(devices: dict[str, Quadratic], rounds: int, **settings: Any) -> float:
    file, card = build_from_tensors({"w": np.ones(1)}, name="quadratic")
    data: dict[str, Any] = {name: {} for name in devices}
    result = run(rounds, Run(model=file, card=card), data, trainer=lambda name, _: devices[name], **EXACT, **settings)
    return float(read_weights(result.model, card.table)[0])


def weights(result: Run) -> Any:
    return read_weights(result.model, result.card.table)


def accuracy(rounds: int, data: Any, **settings: Any) -> float:
    """Return the mean of the last three versions: single ones swing."""
    return float(np.mean([row["accuracy"] for row in run(rounds, data=data, **PAPER | settings).history[-3:]]))


@pytest.mark.parametrize("dissimilarity", [1, 10])
@pytest.mark.long
def test_scaffold_converges_despite_gradient_dissimilarity(dissimilarity: float) -> None:
    """Karimireddy et al. 2020, section 7.2: two devices, ten local steps; the mean of both has its minimum at 0."""
    devices = {"a": Quadratic(2, dissimilarity), "b": Quadratic(0, -dissimilarity)}
    settings: dict[str, Any] = {"epochs": 10, "learning_rate": 0.05, "momentum": 0, "cooldown": 0}
    assert abs(minimum_found(devices, 25, **settings)) > 0.2 * dissimilarity
    assert abs(minimum_found(devices, 25, scaffold=True, **settings)) < 0.01


@pytest.mark.long
def test_scaffold_in_tflite_corrects_a_device_toward_the_fleet_step() -> None:
    """With one step on all examples, a corrected device moves as the whole fleet did in the round before."""
    data = {"a": (X[:16], Y[:16]), "b": (X[16:32], Y[16:32])}
    settings: dict[str, Any] = {"data": data, "holdout": 0, "momentum": 0, "learning_rate": 0.003, **EXACT}
    # The step is about a ten-thousandth of the weights, so it needs narrow clips.
    settings |= {"weight_cap": 1, "clips": {"bits": 16, "reach": 0.1}}
    first = run(1, scaffold=True, **settings)
    step = weights(first) - weights(as_run("digits"))

    def deviation_of_a_alone(**given: Any) -> float:
        second = run(1, first, pace=lambda device, _: 0 if device == "a" else None, **settings, **given)
        return float(np.linalg.norm(weights(second) - weights(first) - step) / np.linalg.norm(step))

    assert deviation_of_a_alone(scaffold=True) < 0.25 < 0.75 < deviation_of_a_alone()
    assert first.history[0]["bytes_up"] > 2 * 4 * first.card.parameters


@pytest.mark.parametrize("momentum", [0, 0.9])
@pytest.mark.long
def test_fednova_does_not_favor_the_device_with_more_local_steps(momentum: float) -> None:
    """Wang et al. 2020, section 3: the minima are -1 and 1, and one device takes four times as many steps."""
    devices = {"a": Quadratic(1, 1), "b": Quadratic(1, -1)}
    settings: dict[str, Any] = {
        "epochs": 4,
        "learning_rate": 0.002,
        "momentum": momentum,
        "device_labels": {"b": {"class": "fast"}},
        "training_for": [{"labels": {"class": "fast"}, "epochs": 16}],
        "server": {"learning_rate": 4 if momentum else 20},
    }
    assert minimum_found(devices, 20, **settings) > 0.55
    assert abs(minimum_found(devices, 20, effective_steps=10, **settings)) < 0.04


@pytest.mark.slow
def test_fedavg_needs_fewer_rounds_than_single_steps() -> None:
    """McMahan et al. 2017, table 2: two label shards for each device, five local epochs against one step."""
    data = partition(X, Y, devices=20, by="shards")
    settings: dict[str, Any] = {"fraction": 0.5, "learning_rate": 0.1}
    assert accuracy(20, data, epochs=5, **settings) > accuracy(20, data, max_steps=1, **settings) + 0.2


@functools.cache
def on_uneven_data(**server: Any) -> float:
    return accuracy(20, partition(X, Y, devices=20, alpha=0.1), fraction=0.5, learning_rate=0.03, server=server)


@pytest.mark.slow
@pytest.mark.parametrize(
    "server",
    [
        {"name": "momentum", "beta1": 0.9},
        {"name": "adam", "learning_rate": 0.03, "beta1": 0.9, "beta2": 0.99, "tau": 1e-3},
        {"name": "yogi", "learning_rate": 0.03, "beta1": 0.9, "beta2": 0.99, "tau": 1e-3},
        {"name": "adagrad", "learning_rate": 0.03, "beta1": 0.0, "tau": 1e-3},
    ],
    ids=lambda server: server["name"],
)
def test_server_optimizers_beat_fedavg_on_non_iid_data(server: dict[str, Any]) -> None:
    """Hsu et al. 2019, section 4.2, and Reddi et al. 2021, section 5: Dirichlet(0.1), one epoch, ten devices."""
    assert on_uneven_data(**server) > on_uneven_data(name="fedavg") + 0.1


@pytest.mark.slow
def test_fedprox_gains_from_stragglers_and_keeps_devices_near_the_model() -> None:
    """Li et al. 2020, section 5: two digits on each device; nine in ten cannot do all of 20 epochs."""
    data = partition(X, Y, devices=20, by="shards")
    stragglers = {name: {"epochs": str(1 + 2 * (at % 9))} for at, name in enumerate(data) if at >= 2}
    partial = [{"labels": {"epochs": str(epochs)}, "epochs": epochs} for epochs in range(1, 18, 2)]
    settings: dict[str, Any] = {"epochs": 20, "learning_rate": 0.03}
    dropped = accuracy(8, data, pace=lambda device, _: None if device in stragglers else 0, **settings)
    assert accuracy(8, data, proximal=0.1, device_labels=stragglers, training_for=partial, **settings) > dropped + 0.1
    free, held = (run(1, data=[data["d-01"]], proximal=mu, **PAPER, **settings) for mu in (0, 1))
    start = weights(as_run("digits"))
    assert np.linalg.norm(weights(held) - start) < 0.75 * np.linalg.norm(weights(free) - start)


@functools.cache
def beside_hostile_devices(rule: str) -> float:
    def trainer(device: str, data: TrainingData) -> Trainer:
        if device > "d-04":
            return TfliteTrainer(DeviceConfig(identity=NOWHERE, state=NOWHERE, broker=BROKER), data=data)
        return Gaussian(None)

    settings: dict[str, Any] = {"epochs": 2, "learning_rate": 0.1, "trainer": trainer, **EXACT}
    # The norm check is off, so that the rule alone counts.
    with mock.patch.object(robust, "UPDATE_OUTLIER_NORM_TO_MEDIAN_RATIO", np.inf):
        return accuracy(10, partition(X, Y, devices=20, by="iid"), robust=rule, **settings)


@pytest.mark.slow
@pytest.mark.parametrize("rule", ["median", "trimmed_mean"])
@pytest.mark.filterwarnings("ignore:round .* (robust rule clips|as outliers|widest clips)")
def test_robust_rules_learn_despite_byzantine_devices(rule: str) -> None:
    """Blanchard et al. 2017, section 6: 20 devices with even data; here a fifth of them send Gaussian noise."""
    assert beside_hostile_devices("none") < 0.3 < 0.6 < beside_hostile_devices(rule)
