"""Compute metrics from `Counts`, with the definitions of scikit-learn."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

import numpy as np

from fleetfed.shared.model.scoring.balanced import Tally
from fleetfed.shared.model.scoring.counts import MAX_LOG_LOSS, Counts, Numbers
from fleetfed.shared.wire.metric import Metric


@dataclass(frozen=True, slots=True, kw_only=True)
class Measurement:
    """The metrics of one model version on one set of examples.

    Attributes:
        version: The version.
        devices: The number of devices whose held-out examples were used, or 0 for a validation set.
        values: The metrics by name. A binary classifier reports the metrics of class 1. Others report the macro average
            over the classes that occur or are predicted. An undefined metric is missing.
        per_class: For each metric and for ``support``, one value per class, or None where it is undefined.
        matrix: The confusion matrix, with a row for each true class. It is empty for a multi-label model and for more
            than 32 classes.
        noise: Under differential privacy, the standard deviation of the noise on the total of the counts, as a
            fraction of that total; else 0. The matrix and ``support`` then hold fractions instead of counts.
    """

    version: int = 0
    devices: int = 0
    values: dict[str, float] = field(default_factory=dict)
    per_class: dict[str, tuple[float | None, ...]] = field(default_factory=dict)
    matrix: tuple[tuple[float, ...], ...] = ()
    noise: float = 0.0

    def by_class(self, names: Sequence[str]) -> dict[str, dict[str, float | None]]:
        """Return `per_class` as a row for each class, under its name, or its index if there are no names."""
        rows = [dict(zip(self.per_class, row, strict=True)) for row in zip(*self.per_class.values(), strict=True)]
        has_unique_names = len(set(names)) == len(rows)
        return {names[index] if has_unique_names else str(index): row for index, row in enumerate(rows)}


def measure(counts: Counts) -> Measurement:
    """Return all metrics that follow from counts."""
    query, (targets, log_loss) = counts.query, counts.values[:2]
    measurement = _measure_classes(counts) if query.classes else Measurement()
    if query.log_loss and targets > 0:
        measurement.values[Metric.PERPLEXITY.value] = math.exp(min(max(log_loss / targets, 0.0), MAX_LOG_LOSS))
    total, terms = (counts.cells.sum(), query.cells) if query.classes else (targets, 1)
    noise = counts.noise * math.sqrt(terms)
    return replace(measurement, devices=counts.devices, noise=float(noise and noise / max(total, noise)))


def _measure_classes(counts: Counts) -> Measurement:
    query = counts.query
    cells = counts.cells
    # Sum the noisy counts first, and only then clamp negative sums to 0, so that the noise in empty cells cancels out.
    if query.has_matrix:
        sums = cells.diagonal(), cells.sum(axis=1), cells.sum(axis=0)
    else:
        sums = cells[:, 1, 1], cells[:, 1].sum(axis=1), cells[:, :, 1].sum(axis=1)
    correct, actual, predicted = np.maximum(sums, 0)
    columns: dict[str, Numbers] = {
        Metric.PRECISION: _ratio(correct, predicted),
        Metric.RECALL: _ratio(correct, actual),
        Metric.F1: _ratio(2 * correct, actual + predicted),
        Metric.IOU: _ratio(correct, actual + predicted - correct),
    }
    if query.is_binary:
        is_positive_class = np.arange(2) == 1
        averaged = is_positive_class & (actual > 0)
    else:
        averaged = actual + predicted > 0
    values = {}
    if averaged.any():
        for name, column in columns.items():
            values[name] = np.nan_to_num(column[averaged]).mean()
    if query.curves:
        areas = np.resize(_areas(counts.histograms), query.classes)
        columns[Metric.AUC] = areas
        if not np.isnan(areas).all():
            values[Metric.AUC] = np.nanmean(areas)
    if query.has_matrix and actual.any():
        values[Metric.ACCURACY] = min(correct.sum() / actual.sum(), 1.0)
    tally = Tally(correct[None], actual[None])
    if query.multi_label:
        tally = Tally(*np.maximum([cells.diagonal(axis1=1, axis2=2).T, cells.sum(axis=2).T], 0))
    if tally.targets.any():
        values[Metric.BALANCED_ACCURACY] = tally.balanced_accuracy
        values[Metric.BALANCED_ACCURACY.of_baseline] = tally.baseline
    unit = max(actual.sum(), counts.noise) if counts.noise else 1.0
    per_class = {"support": _nan_as_none(actual / unit)}
    for name, column in columns.items():
        per_class[str(name)] = _nan_as_none(column)
    matrix = []
    if query.has_matrix:
        matrix = (np.maximum(cells, 0) / unit).tolist()
    return Measurement(
        values={str(name): float(value) for name, value in values.items()},
        per_class=per_class,
        matrix=tuple(map(tuple, matrix)),
    )


def _nan_as_none(column: Numbers) -> tuple[float | None, ...]:
    return tuple(None if math.isnan(value) else value for value in column.tolist())


def _areas(histograms: Numbers) -> Numbers:
    """Return the area under each ROC curve. A negative and a positive target in the same bin count as a tie."""
    negative = histograms[:, 0]
    positive = histograms[:, 1]
    below = negative.cumsum(axis=1) - negative / 2
    return _ratio((positive * below).sum(axis=1), histograms.sum(axis=2).clip(0).prod(axis=1))


def _ratio(part: Numbers, total: Numbers) -> Numbers:
    """Divide, and clamp the result to [0, 1]. It is NaN where the total is not positive."""
    return (part / np.where(total > 0, total, np.nan)).clip(0, 1)
