"""Compute the metric from the outputs of an inference-only model; trainable models have an ``evaluate`` signature."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.data.arrays import Array
from fleetfed.shared.model.card import ModelCard, Task


def score_examples(card: ModelCard, outputs: NDArray[np.float32], x: Array, y: Array) -> NDArray[np.float64]:
    """Return each example's metric, shape (n,): the correct fraction, or the absolute error.

    Args:
        card: the model's card.
        outputs: the model's outputs, shape (n, ...).
        x, y: examples and targets, as `Dataset.batch` gives them.
    """
    # The output at the decision boundary.
    even = 0.5 if card.probabilities else 0.0
    each: NDArray[Any]
    match card.task:
        case Task.CLASSIFICATION if card.output_shape[-1] == 1:
            each = (outputs[..., 0] > even) == y
        case Task.CLASSIFICATION:
            each = outputs.argmax(axis=-1) == y
        case Task.MULTI_LABEL:
            each = (outputs > even) == (y > 0.5)
        case Task.REGRESSION:
            each = np.abs(outputs - y)
        case Task.RECONSTRUCTION:
            each = np.abs(outputs - x)
    means: NDArray[np.float64] = each.reshape(len(outputs), -1).mean(axis=1, dtype=np.float64)
    return means
