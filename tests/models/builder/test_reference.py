"""The reference results match values that are computed by hand."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from fleetfed_testing.replayed_models import MARKS, L, keras

from fleetfed.models.builder import reference
from fleetfed.models.builder.programs import trace_model

pytestmark = MARKS
X, Y = np.array([[1, 2], [3, -1]], np.float32), np.array([[1], [5]], np.float32)


def summing(*before: Any, **options: Any) -> Any:
    """Return the objective of a regression that adds its inputs; its errors are 2 and -3."""
    dense = L.Dense(1, use_bias=False, kernel_initializer="ones", **options)
    programs = trace_model(keras.Sequential([L.Input((2,)), *before, dense]), batch=2, loss="mse")
    return programs.objective


@pytest.mark.parametrize("precise", [False, True])
def test_the_loss_is_a_weighted_mean_plus_the_penalties(precise: bool) -> None:
    objective = summing(kernel_regularizer=keras.regularizers.L2(0.5))
    loss, (gradient,) = reference.gradients(
        objective, {"x": X, "y": Y, "w": np.array([1.5, 0.5], np.float32)}, precise=precise
    )
    assert loss == pytest.approx(0.75 * 4 + 0.25 * 9 + 1)
    assert gradient[:, 0] == pytest.approx(0.75 * 4 * X[0] - 0.25 * 6 * X[1] + 1)


def test_the_step_determines_the_dropout_mask() -> None:
    objective = summing(L.Dropout(0.5))
    feeds = {"x": np.tile(X, (16, 1)), "y": np.tile(Y, (16, 1)), "w": np.arange(32, dtype=np.float32)}
    first, again, other = (reference.gradients(objective, feeds, step=step)[0] for step in (1, 1, 2))
    assert first == again != other


def test_evaluation_runs_without_dropout() -> None:
    objective = summing(L.Dropout(0.5))
    (output,), loss, score = reference.evaluate(objective, {"x": X, "y": Y, "w": np.ones(2, np.float32)})
    assert (output.tolist(), loss, score) == ([[3], [2]], 4 + 9, 2 + 3)
