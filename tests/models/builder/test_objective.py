"""An objective computes the same loss and metric as Keras."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from fleetfed_testing.replayed_models import MARKS, L, keras

from fleetfed.models.builder import reference
from fleetfed.models.builder.programs import trace_model

pytestmark = MARKS


@pytest.mark.parametrize(
    ("outputs", "activation", "loss"),
    [
        (3, "softmax", "categorical_crossentropy"),
        (1, "sigmoid", "binary_crossentropy"),
        (3, "sigmoid", "binary_crossentropy"),
        (2, None, "huber"),
    ],
)
def test_objective_losses_and_metrics_match_keras(outputs, activation, loss):
    made = keras.Sequential([L.Input((4,)), L.Dense(outputs, activation=activation)])
    rng = np.random.default_rng(0)
    x = rng.normal(size=(50, 4)).astype(np.float32)
    objective = trace_model(made, batch=2, loss=loss).objective
    (found,) = objective.outputs
    if found.task == "classification":
        y: Any = rng.integers(0, found.classes, 50).astype(np.int32)
        target = np.eye(3, dtype=np.float32)[y] if outputs == 3 else y[:, None].astype(np.float32)
        metric = "categorical_accuracy" if outputs == 3 else "binary_accuracy"
    else:
        target = rng.integers(0, 2, (50, outputs)).astype(np.float32)
        y = target
        metric = "binary_accuracy" if found.classes else "mae"
    (output,), loss_sum, score_sum = reference.evaluate(objective, {"x": x, "y": y, "w": np.ones(50, np.float32)})
    expected = np.mean(keras.losses.get(loss)(target, output))
    assert loss_sum / 50 == pytest.approx(expected, rel=1e-5)
    expected = np.mean(keras.metrics.get(metric)(target, output))
    assert score_sum / 50 == pytest.approx(expected, rel=1e-5)
