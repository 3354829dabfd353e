"""Count a classifier's predictions. Counts of different examples add up, so a fleet can sum them under masks.

A `CountQuery` fixes the layout of the vector. In order:

==========================  ===================================================================================
targets                     the number of targets: examples, or their pixels or tokens without the padding
log_loss                    sum of the targets' cross-entropy, in nats
cells (classes, classes)    the confusion matrix, with a row for each true class; or else
cells (classes, 2, 2)       each class's confusion matrix against all others, ``[[tn, fp], [fn, tp]]``
scores (curves, 2, bins)    each class's histogram of scores, for its negative and for its positive targets
==========================  ===================================================================================
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.card import ModelCard, Output, Task
from fleetfed.shared.model.scoring.scores import compare_outputs
from fleetfed.shared.wire.analytics import MAX_CONFUSION_MATRIX_CLASSES, MAX_COUNTED_CLASSES, MAX_SCORE_BINS, CountQuery
from fleetfed.shared.wire.metric import PER_CLASS_METRICS, Metric

Numbers = NDArray[np.float64]

_PROBABILITY_EPSILON: Final = 1e-7
"""Probabilities are clipped to this distance from 0 and 1, as in Keras's losses."""
MAX_LOG_LOSS: Final = -math.log(_PROBABILITY_EPSILON)
"""The largest cross-entropy of one target, and the largest logit."""
_TOTAL_HISTOGRAM_BINS: Final = 512
"""All curves of a model share these bins. They take 8 KB of a masked update."""
_MIN_BINS_PER_CURVE: Final = 48
_EQUAL_WIDTH_BINS_MAX_LOGIT: Final = 0.3
"""Within this logit distance from chance level, bins are about equally wide."""


@dataclass(frozen=True, slots=True, eq=False)
class Counts:
    """The counts of one device or of many.

    Attributes:
        query: The layout of ``values``.
        values: The counts, of shape (query.size,).
        devices: The number of devices that counted, or 0 for a validation set.
        noise: The standard deviation of the DP noise on each value, or 0. Noisy values are meaningful only as ratios,
            and may be negative.
    """

    query: CountQuery
    values: Numbers
    devices: int = 0
    noise: float = 0.0

    @property
    def cells(self) -> Numbers:
        """The confusion matrix, or one for each class."""
        classes = self.query.classes
        return self.values[2 : 2 + self.query.cells].reshape(
            classes, *((classes,) if self.query.has_matrix else (2, 2))
        )

    @property
    def histograms(self) -> Numbers:
        """The histograms of scores, of shape (curves, 2, bins)."""
        return self.values[2 + self.query.cells :].reshape(self.query.curves, 2, self.query.bins)


def countable(output: Output) -> tuple[Metric, ...]:
    """Return the metrics that follow from the counts of a model's main output."""
    classes = output.classes
    is_single_label = output.task is Task.CLASSIFICATION
    return (
        *((Metric.ACCURACY,) if is_single_label and classes <= MAX_CONFUSION_MATRIX_CLASSES else ()),
        *((Metric.BALANCED_ACCURACY, *PER_CLASS_METRICS) if 0 < classes <= MAX_COUNTED_CLASSES else ()),
        *((Metric.PERPLEXITY,) if is_single_label else ()),
    )


def check_metrics(card: ModelCard, metrics: Iterable[Metric]) -> None:
    """Reject metrics that a model does not have.

    Raises:
        ConfigError: The model lacks one of the metrics.
    """
    available = dict.fromkeys((card.metric, card.compared_metric, Metric.LOSS, *countable(card.output)))
    for metric in metrics:
        if metric not in available and card.objects:
            raise ConfigError(
                f"model {card.name} is an object detector, whose devices report only f1 and loss. Omit the metric "
                f"{metric}. A validation set and a simulation always give AP50, precision and recall"
            )
        if metric not in available:
            classes = f", {card.classes} classes" if card.classes else ""
            raise ConfigError(
                f"model {card.name} ({card.task}{classes}) has no metric {metric}. Use one of: {', '.join(available)}"
            )


def class_query(card: ModelCard) -> CountQuery:
    """Return the query for a classifier's balanced accuracy. With many classes, it does not fit into a plan."""
    return CountQuery(classes=card.classes, multi_label=card.task is Task.MULTI_LABEL)


def count_query(card: ModelCard, metrics: Collection[Metric], *, bins: int = 0) -> CountQuery | None:
    """Return the smallest query from which these metrics follow, or None if none of them is `countable`.

    Args:
        card: The model card.
        metrics: The metrics.
        bins: The number of bins of each histogram. By default, models with more classes get fewer.
    """
    requested = set(metrics) & set(countable(card.output))
    if not requested:
        return None
    multi_label = card.task is Task.MULTI_LABEL
    curves = 1 if card.classes == 2 and not multi_label else card.classes
    bins = bins or min(max(_TOTAL_HISTOGRAM_BINS // curves, _MIN_BINS_PER_CURVE), MAX_SCORE_BINS)
    return CountQuery(
        classes=card.classes if requested - {Metric.PERPLEXITY} else 0,
        multi_label=multi_label,
        bins=bins if Metric.AUC in requested else 0,
        log_loss=Metric.PERPLEXITY in requested,
    )


def count_predictions(query: CountQuery, card: ModelCard, outputs: Array, x: Array, y: Array) -> Numbers:
    """Count one batch of predictions of a model's main output, and return a vector of shape (query.size,).

    Args:
        query: What to count.
        card: The model card.
        outputs: The model's outputs, as `Model.infer` returns them.
        x, y: The examples and their targets, as `Dataset.batch` returns them.

    Raises:
        ValueError: The query does not fit the model, or an output is not finite.
    """
    if not card.classes or query.classes not in (0, card.classes):
        raise ValueError(f"the query is for {query.classes} classes, but the model has {card.classes}")
    main = next(comparison for comparison in compare_outputs(card, outputs, x, y) if comparison.output == card.output)
    scores = main.predicted[main.counted].astype(np.float64)
    target = main.target[main.counted]
    if not np.isfinite(scores).all():
        raise ValueError("the model's output is not finite")
    probabilities = _probabilities(scores, card)
    if query.multi_label:
        actual = target > 0.5
        predicted = probabilities > 0.5
    else:
        classes = np.arange(card.classes)
        actual = target[:, None] == classes
        predicted = probabilities.argmax(axis=1)[:, None] == classes
    counts = Counts(query, np.zeros(query.size))
    counts.values[0] = len(actual)
    probabilities = probabilities.clip(_PROBABILITY_EPSILON, 1 - _PROBABILITY_EPSILON)
    if query.log_loss:
        counts.values[1] = -np.log(probabilities[actual]).sum()
    if query.has_matrix:
        np.add.at(counts.cells, (target, predicted.argmax(axis=1)), 1)
    elif query.classes:
        counts.cells[:] = _histograms(actual, predicted, 2)
    if curves := query.curves:
        counts.histograms[:] = _histograms(actual[:, -curves:], _bins(probabilities[:, -curves:], query), query.bins)
    return counts.values


def _probabilities(scores: Numbers, card: ModelCard) -> Numbers:
    """Return the probability of each class, of shape (n, classes)."""
    if card.task is Task.MULTI_LABEL or scores.shape[1] == 1:
        sigmoid = scores if card.output.probabilities else (1 + np.tanh(scores / 2)) / 2
        return sigmoid if card.task is Task.MULTI_LABEL else np.hstack([1 - sigmoid, sigmoid])
    if card.output.probabilities:
        return scores
    powers: Numbers = np.exp(scores - scores.max(axis=1, keepdims=True))
    powers /= powers.sum(axis=1, keepdims=True)
    return powers


def _bins(probabilities: Numbers, query: CountQuery) -> NDArray[np.intp]:
    """Return the bin of each probability.

    Evenly spaced bins would put all scores of a confident model into two bins. So the bins are evenly spaced in the
    inverse hyperbolic sine of the logit instead. They are narrow around chance level and still separate 0.999 from
    0.9999.
    """
    odds = probabilities / (1 - probabilities) * (1 if query.multi_label else query.classes - 1)
    position: Numbers = np.arcsinh(np.log(odds) / _EQUAL_WIDTH_BINS_MAX_LOGIT) / math.asinh(
        MAX_LOG_LOSS / _EQUAL_WIDTH_BINS_MAX_LOGIT
    )
    return ((position + 1) / 2 * query.bins).astype(np.intp).clip(0, query.bins - 1)


def _histograms(actual: NDArray[np.bool_], bin_indices: NDArray[Any], bins: int) -> NDArray[np.intp]:
    """Count ``bin_indices`` by column and by ``actual``, both of shape (n, k); return shape (k, 2, bins)."""
    columns = actual.shape[1]
    flat_indices = (2 * np.arange(columns) + actual) * bins + bin_indices
    return np.bincount(flat_indices.ravel(), minlength=2 * columns * bins).reshape(columns, 2, bins)
