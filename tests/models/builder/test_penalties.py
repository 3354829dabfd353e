"""Regularizers add the same penalty as in Keras."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from fleetfed_testing.gradient_cases import tf
from fleetfed_testing.replayed_models import MARKS, L, keras, model_of

from fleetfed.models.builder.penalties import averaged_over_examples

pytestmark = MARKS
X = np.array([[1, -2], [3, 0], [0, 4]], np.float32)


def regularized(**regularizers: Any) -> Any:
    return model_of((2,), L.Dense(2, kernel_initializer="identity", **regularizers))


@pytest.mark.parametrize("regularizer", ["l1", "l2", "l1_l2", tf.reduce_max], ids=["l1", "l2", "l1_l2", "custom"])
def test_the_mean_over_examples_equals_the_penalty_of_keras(regularizer: Any) -> None:
    model = regularized(
        activity_regularizer=keras.regularizers.L1L2(0.1, 0.2) if regularizer == "l1_l2" else regularizer
    )
    original = model.layers[-1].activity_regularizer
    model(X)
    expected = float(*model.losses)
    with averaged_over_examples(model):
        model(X)
        assert float(*model.losses) == pytest.approx(expected)
    assert model.layers[-1].activity_regularizer is original
