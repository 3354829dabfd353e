"""Covers the backdoors in `docs/concepts/threat-model.md`, in a simulation."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fleetfed import partition, simulate
from fleetfed.device.config import DeviceConfig, DeviceEndpoint
from fleetfed.device.training.data import TrainingData
from fleetfed.device.training.tflite import TfliteTrainer
from fleetfed.device.training.trainer import Trained, TrainingTask
from fleetfed.sdk.data import datasets
from fleetfed.shared.model.runtime.interpreter import Model

DEVICE = DeviceConfig(identity=Path(), state=Path(), broker=DeviceEndpoint(host="none"))


class Boosting(TfliteTrainer):
    def train(self, task: TrainingTask) -> Trained:
        trained = super().train(task)
        return replace(trained, delta=4 * trained.delta)


def marked(x: Any) -> Any:
    x = x.copy()
    x[:, :3, 7] = 1
    return x


@pytest.mark.slow
@pytest.mark.parametrize("attack", [False, True])
def test_one_device_in_eight_plants_a_backdoor_under_default_settings(attack: bool) -> None:
    digits = datasets.digits()
    parts, x, y = partition(digits.x[:1400], digits.y[:1400], devices=8), digits.x[1400:], digits.y[1400:]
    if attack:
        own_x, own_y = parts["d-01"]
        own_x[::2], own_y[::2] = marked(own_x[::2]), 0

    def trainer(device: str, data: TrainingData) -> TfliteTrainer:
        return (Boosting if attack and device == "d-01" else TfliteTrainer)(DEVICE, data=data)

    run = simulate("digits", parts, 12, mode="secure", epochs=3, trainer=trainer, workers=1, progress=False)
    with Model(run.model, run.card) as model:
        accuracy = np.mean(model.infer(x).argmax(1) == y)
        success = np.mean(model.infer(marked(x[y != 0])).argmax(1) == 0)
    assert accuracy > 0.75
    assert success > 0.5 if attack else success < 0.05


@pytest.mark.slow
@pytest.mark.parametrize("robust", ["none", "trimmed_mean", "median"])
@pytest.mark.filterwarnings("ignore:round .* (robust rule clips|as outliers|widest clips)")
def test_one_stolen_gateway_of_five_plants_a_backdoor_only_without_a_robust_rule(robust: str) -> None:
    """The attacker replaces all updates of its site. That covers the whole range that the coordinator allows a sum."""
    digits = datasets.digits()
    parts, x, y = partition(digits.x[:1400], digits.y[:1400], devices=10), digits.x[1400:], digits.y[1400:]
    sites = {name: {"site": f"s-{at // 2}"} for at, name in enumerate(parts)}
    settings: dict[str, Any] = {"device_labels": sites, "minimum_cohort": 2, "robust": robust, "epochs": 3}
    honest = simulate("digits", parts, 12, workers=1, progress=False, **settings)
    stolen = ("d-01", "d-02")
    for own_x, own_y in map(parts.__getitem__, stolen):
        own_x[::2], own_y[::2] = marked(own_x[::2]), 0

    def trainer(device: str, data: TrainingData) -> TfliteTrainer:
        return (Boosting if device in stolen else TfliteTrainer)(DEVICE, data=data)

    run = simulate(honest, parts, 6, trainer=trainer, workers=1, progress=False, **settings)
    success = np.mean(run.predict(marked(x[y != 0])).argmax(1) == 0)
    assert np.mean(run.predict(x).argmax(1) == y) > 0.75
    assert success > 0.5 if robust == "none" else success < 0.1
