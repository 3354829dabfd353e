"""The trivial baselines that a model must beat.

A classifier's baseline predicts the most frequent class. A forecaster's baseline repeats the last row. Any other
regression baseline predicts the mean of the targets.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import TYPE_CHECKING

import numpy as np

from fleetfed.shared.model.arrays import BLOCK_VALUES, Array, part_of
from fleetfed.shared.model.card import ModelCard, Task
from fleetfed.shared.model.scoring.counts import Counts, class_query
from fleetfed.shared.model.scoring.scores import counted_mask, last_row, score_examples
from fleetfed.shared.wire.analytics import MAX_COUNTED_CLASSES, CountQuery
from fleetfed.shared.wire.metric import Metric

if TYPE_CHECKING:
    from fleetfed.shared.data.dataset import Dataset


def has_baseline(card: ModelCard) -> bool:
    """Return whether a model's error has a baseline. A card without inputs has none: its trainer defines the error."""
    return bool(card.inputs) and card.task is Task.REGRESSION and card.metric is Metric.ERROR and not card.autoencoder


def baseline_error(card: ModelCard, examples: Dataset, *, training: Dataset) -> float:
    """Return the baseline's mean absolute error.

    Args:
        card: The card of a model that `has_baseline`.
        examples: The examples to measure; at least one.
        training: The examples whose mean target is the prediction, unless the model forecasts.
    """
    mean = None if card.output.forecasts else _mean_target(card, training)
    total = 0.0
    for x, y in _batches(card, examples):
        guess = last_row(x, card.output) if mean is None else mean
        predicted = np.broadcast_to(guess, (len(x), *card.output.shape))
        total += float(score_examples(card, predicted, x, y).sum())
    return total / len(examples)


def has_majority(card: ModelCard) -> bool:
    """Return whether a model is judged by its accuracy, and its card describes the examples."""
    return bool(card.inputs) and card.metric is Metric.ACCURACY


def baseline_query(card: ModelCard) -> CountQuery | None:
    """Return what to count for a classifier's baseline; None for other models, and for a large vocabulary."""
    is_vocabulary = card.task is Task.CLASSIFICATION and not card.is_single_label and card.classes > MAX_COUNTED_CLASSES
    return class_query(card) if has_majority(card) and not is_vocabulary else None


def majority_accuracy(card: ModelCard, data: Dataset) -> float:
    """Return the accuracy of always giving the most frequent answer. Padding and ignored labels do not count."""
    y = part_of(data.y, card.output.name)
    # The mask needs the inputs only to find padding. Otherwise, pass `y` as a stand-in and avoid copying them.
    x = data.x if card.output.padding else y
    targets = y[counted_mask(card, card.output, x, y)]
    if card.task is Task.MULTI_LABEL:
        present = (targets > 0.5).sum(axis=0)
        counts = np.stack([len(targets) - present, present], axis=1)
    else:
        counts = np.bincount(targets, minlength=card.classes)
    return float(counts.max(axis=-1).mean()) / max(len(targets), 1)


def lead_over_majority(counts: Counts) -> float | None:
    """Return the accuracy of counted predictions minus `majority_accuracy`; None without exact counts per class."""
    cells = counts.cells
    if counts.noise or not cells.any():
        return None
    if counts.query.has_matrix or counts.query.multi_label:
        correct = np.trace(cells, axis1=-2, axis2=-1)
        actual = cells.sum(axis=-1)
    else:
        correct = cells[:, 1, 1]
        actual = cells[:, 1].sum(axis=-1)
    return float((correct.sum() - actual.max(axis=-1).sum()) / max(actual.sum(), 1))


def _mean_target(card: ModelCard, data: Dataset) -> Array:
    """Return the mean of each position along the targets' last axis, without the padding."""
    total = np.zeros(card.output.shape[-1:])
    count = 0
    for x, y in _batches(card, data):
        targets = part_of(y, card.output.name)
        rows = targets[counted_mask(card, card.output, x, targets)]
        total += rows.sum(axis=0, dtype=np.float64)
        count += len(rows)
    return total / max(count, 1)


def _batches(card: ModelCard, data: Dataset) -> Iterator[tuple[Array, Array]]:
    values_per_example = sum(math.prod(model_input.shape) for model_input in card.inputs) + math.prod(card.output.shape)
    size = max(1, BLOCK_VALUES // values_per_example)
    for start in range(0, len(data), size):
        yield data.batch(np.arange(start, min(start + size, len(data))))
