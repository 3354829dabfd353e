"""Random examples for verifying a built file, and the relative error of its results."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from fleetfed.shared.model.arrays import Array, join
from fleetfed.shared.model.card import ModelCard, Output, Task, target_feeds


def random_targets(card: ModelCard, count: int, rng: np.random.Generator) -> Array:
    """Return valid targets for ``count`` examples, as `Model` takes them."""
    targets = {output.name: _random_target(output, count, rng) for output in target_feeds(card.outputs).values()}
    return join(targets) if targets else np.empty((count, 0), np.float32)


def _random_target(output: Output, count: int, rng: np.random.Generator) -> Array:
    shape = (count, *(output.target_shape or ()))
    if output.objects:
        boxes = np.zeros(shape, np.float32)
        boxes[:, 0] = rng.uniform(0.3, 0.6, (count, 5))
        boxes[:, 0, 0] = rng.choice(output.objects.trained, count)
        return boxes
    match output.task:
        case Task.CLASSIFICATION:
            labels = rng.integers(0, output.classes, shape).astype(np.int32)
            if output.ignore_class is not None:
                labels.flat[1::3] = output.ignore_class
            return labels
        case Task.MULTI_LABEL:
            return rng.integers(0, 2, shape).astype(np.float32)
    # Values strictly between 0 and 1 suit any loss, whether it takes logarithms or reads probabilities or indices.
    return rng.uniform(0.2, 0.9, shape).astype(np.float32)


def as_examples(card: ModelCard, feeds: Sequence[Array]) -> Array:
    """Combine one array per input into the single array that `Model` takes."""
    if len(card.inputs) == 1:
        return feeds[0]
    x = np.empty(
        len(feeds[0]), dtype=[(model_input.name, model_input.dtype, model_input.shape) for model_input in card.inputs]
    )
    for model_input, feed in zip(card.inputs, feeds, strict=False):
        x[model_input.name] = feed
    return x


def distance(actual: Array, expected: Array, floor: float = 0.0) -> float:
    """Return the norm of the difference, divided by the larger of ``floor`` and the norm of ``expected``."""
    scale = max(float(np.linalg.norm(expected)), floor, 1e-12)
    return float(np.linalg.norm(actual.astype(np.float64) - expected)) / scale
