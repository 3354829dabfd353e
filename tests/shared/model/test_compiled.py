"""A run's settings, the model's compiled optimizer and the defaults apply in that order."""

from __future__ import annotations

import tomllib
from typing import Any

import pytest

from fleetfed.cloud_coordinator.coordinator.settings.rounds import TrainingConfig
from fleetfed.shared.config import build
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.compiled import OptimizerSettings, as_schedule
from fleetfed.shared.wire.messages import Optimizer, Training

ADAM = OptimizerSettings(optimizer=Optimizer.ADAM, learning_rate=0.02, beta1=0.5)


@pytest.mark.parametrize(
    ("given", "compiled", "expected"),
    [
        ({}, None, Training()),
        ({"optimizer": "adam"}, None, Training(optimizer=Optimizer.ADAM, learning_rate=0.001)),
        ({"epochs": 3}, ADAM, Training(epochs=3, optimizer=Optimizer.ADAM, learning_rate=0.02, beta1=0.5)),
        ({"beta1": 0.9}, ADAM, Training(optimizer=Optimizer.ADAM, learning_rate=0.02)),
        (
            {"optimizer": "adam", "learning_rate": 1},
            ADAM,
            Training(optimizer=Optimizer.ADAM, learning_rate=1, beta1=0.5),
        ),
        ({"optimizer": "sgd"}, ADAM, Training()),
        ({"optimizer": "rmsprop"}, ADAM, Training(optimizer=Optimizer.RMSPROP, learning_rate=0.001, beta2=0.9)),
    ],
)
def test_omitted_settings_come_from_the_model(
    given: dict[str, Any], compiled: OptimizerSettings | None, expected: Training
) -> None:
    assert build(TrainingConfig, given, where="test").for_round(1, compiled) == expected


def test_a_schedule_in_toml_changes_the_rate_by_round() -> None:
    config = build(TrainingConfig, tomllib.loads("learning_rate = { 1 = 0.1, 9 = 0.2, 80 = 0.3 }"), where="test")
    assert [config.for_round(n, None).learning_rate for n in (1, 8, 9, 79, 80, 999)] == [0.1, 0.1, 0.2, 0.2, 0.3, 0.3]


@pytest.mark.parametrize("schedule", [{"2": 0.1}, {"1": 0.1, "last": 0.2}])
def test_a_schedule_must_cover_the_first_round(schedule: dict[str, float]) -> None:
    with pytest.raises(ConfigError, match="round numbers and include 1"):
        build(TrainingConfig, {"learning_rate": schedule}, where="test")


def test_learning_rate_function_is_approximated_by_a_schedule() -> None:
    assert as_schedule(lambda n: 0.1 if n < 321 else 0.0) == {"1": 0.1, "321": 1e-9}
    config = build(TrainingConfig, {"learning_rate": as_schedule(lambda n: 1 / n)}, where="test")
    assert config.for_round(900_000, None).learning_rate == pytest.approx(1 / 900_000, rel=0.02)
