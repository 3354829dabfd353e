"""The warning about a simulation that has made a trained model worse. Any unexpected warning fails a test."""

from __future__ import annotations

import os
import random
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.simulated_digits import X, Y, run

from fleetfed import Run
from fleetfed.cloud_coordinator.coordinator.training.optimizers import Vector
from fleetfed.sdk.caller import PoorResultWarning

pytestmark = pytest.mark.filterwarnings("ignore:round ", "error:the last version is worse")


class Ascent:
    """A server optimizer that steps in the wrong direction."""

    def step(self, mean: Vector) -> Vector:
        return np.asarray(-30 * mean)


@pytest.fixture(scope="module")
def trained() -> Run:
    return run(3, optimizer="adam", learning_rate=0.01, epochs=3)


@pytest.mark.long
@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, "balanced_accuracy went from .* on all devices' held-out examples"),
        ({"validation": (X, Y)}, "balanced_accuracy went from .* on the validation set"),
        ({"monitor": "loss"}, "loss went from"),
        ({"monitor": "f1"}, "f1 went from"),
    ],
)
def test_last_round_that_harms_a_trained_model_warns(trained: Run, settings: dict[str, Any], expected: str) -> None:
    with pytest.warns(PoorResultWarning, match=f"worse than the initial model: {expected}"):
        run(1, trained, server=Ascent(), **settings)


@pytest.mark.long
def test_loss_within_the_tolerance_does_not_warn(trained: Run) -> None:
    run(1, trained, server=Ascent(), monitor="loss", learning_rate=1e-6)


@pytest.mark.long
def test_untrained_model_that_gets_worse_does_not_warn() -> None:
    run(1, server=Ascent(), monitor="loss")


@pytest.mark.long
def test_run_without_held_out_examples_does_not_warn(trained: Run) -> None:
    run(1, trained, server=Ascent(), holdout=0)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:`monitor` and")
def test_dp_run_is_compared_only_on_a_validation_set(trained: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("dp_accounting")
    monkeypatch.setattr(os, "urandom", random.Random(1).randbytes)
    settings: dict[str, Any] = {
        "server": Ascent(),
        "monitor": "f1",
        "privacy": {"epsilon": 50, "participations": 1},
    }
    with pytest.warns(UserWarning, match="worse than the initial model"):
        run(1, trained, validation=(X, Y), **settings)
    run(1, trained, **settings)
