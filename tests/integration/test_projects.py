"""Covers the fairness of the benchmark of public Keras projects: its control matches FleetFed with plain FedAvg."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pytest

from bench.learning.projects import LEARNS_LESS, NO_GAIN, control, fleet, verdict
from bench.support.public_projects import Metric, Project


def raw_regression(rounds: int) -> Project:
    """Inputs and targets need standardization. An epoch is one batch, so the order of the examples has no effect."""
    rng = np.random.default_rng(0)
    devices = []
    for count in (10, 20, 30, 40, 50):
        x = rng.normal(100 + count, 20, (count, 3)).astype(np.float32)
        devices.append((x, (x.sum(axis=1, keepdims=True) + rng.normal(0, 50, (count, 1))).astype(np.float32)))

    def make_model(keras: Any) -> Any:
        model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(4, "tanh"), keras.layers.Dense(1)])
        model.compile(keras.optimizers.RMSprop(0.003), "mse")
        return model

    metric = Metric("mean", lambda outputs: float(outputs.mean()), 0.0)
    return Project(
        make_model=make_model,
        devices=devices,
        test_inputs=devices[-1][0],
        metric=metric,
        rounds=rounds,
        epochs=2,
        batch_size=64,
    )


@pytest.mark.tensorflow
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_the_control_predicts_what_plain_fedavg_does_with_holdout_and_standardization() -> None:
    project = raw_regression(rounds=8)
    run = fleet(project, 1, cpu_seconds=math.inf, server="fedavg", cooldown=0)
    assert run.card.inputs[0].std
    assert run.card.output.std
    difference = control(project, 1, run) - run.predict(project.test_inputs)
    # Quantization leaves about 0.2. A control without the holdout differs by more than 2.
    assert np.abs(difference).mean() < 0.7


@pytest.mark.parametrize(
    ("is_error", "score", "control_score", "expected"),
    [
        (False, 69.0, 70.0, ""),
        (False, 67.0, 70.0, LEARNS_LESS),
        (False, math.nan, 70.0, LEARNS_LESS),
        (False, 90.0, 50.0, NO_GAIN),
        (True, 31.0, 30.0, ""),
        (True, 33.0, 30.0, LEARNS_LESS),
        (True, 30.0, 60.0, NO_GAIN),
        (True, 30.0, math.nan, NO_GAIN),
    ],
)
def test_a_row_is_judged_by_its_share_of_the_controls_gain(
    is_error: bool, score: float, control_score: float, expected: str
) -> None:
    assert verdict(Metric("score", np.mean, trivial=50.0, is_error=is_error), score, control_score) == expected
