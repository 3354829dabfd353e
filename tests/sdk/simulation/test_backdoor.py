"""Covers the backdoor that `docs/concepts/threat-model.md` calls not stopped, in a simulation with default settings."""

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
from fleetfed.shared.model.interpreter import Model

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
