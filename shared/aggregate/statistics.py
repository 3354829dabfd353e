"""Federated statistics: the meta words that answer a `StatisticsQuery`, and the `Statistics` that their sum gives.

A feature is one position along the last axis of an input, as in ``keras.layers.Normalization``. The words, in order:

==========================  ====================================================================================
width (24 words)            the binary digits of the device's number of features; each sum is a vote on a digit
devices                     1; a query without features ends before this word
examples                    the device's examples
labels (257 words)          how often each class occurs, then the labels that are not one of these classes
moments (8 per feature)     values, missing values, their sum as 2 digits and the sum of their squares as 4
moments (8 per target)      the same for each value of a target, if the query has ``targets``
histogram (bins per         values per bin; the first and last bins include all values beyond them
feature)
==========================  ====================================================================================

Digits have 46 bits, like every meta word. A sum is in units of 2**-32, plus 2**91 so that it is not negative. Squares
are in units of 2**-64. The arithmetic stays in integers, because floats would lose a small variance next to a large
mean.

An absurd value, such as a sensor's error code, counts as missing; see `plausible_range`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.model.arrays import blocks
from fleetfed.shared.wire.analytics import MAX_LABELS, StatisticsQuery

if TYPE_CHECKING:
    from fleetfed.shared.data.dataset import Dataset

Floats = NDArray[np.float64]
Counts = NDArray[np.int64]

_DIGIT: Final = 46
_UNIT: Final = 1 << 32
_ZERO: Final = 1 << (2 * _DIGIT - 1)
_WIDTH: Final = 24
_LABELS: Final = _WIDTH + 2
_MOMENTS: Final = _LABELS + MAX_LABELS + 1
_PER_FEATURE: Final = 8
_SAMPLED: Final = 1 << 16
_RARE: Final = 0.01
_ERROR_CODES: Final = 3
_MIN_FOR_SPREAD: Final = 20
_SPREADS: Final = 5
_MAGNITUDES: Final = 100


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Statistics:
    """The statistics of all devices' examples together. Every example counts once.

    A feature is one position along the last axis of the input. The features of several inputs follow each other.

    Attributes:
        devices: The number of devices that are included.
        left_out: The number of devices that were left out, usually because they have different features.
        examples: The number of examples.
        class_counts: How often each class occurs, as int64 of shape (classes,).
        other_labels: The number of labels that are in no class, such as regression targets and unlisted names.
        count: The number of values of each feature, as int64 of shape (features,).
        missing: The number of missing values of each feature, with the same shape. These are NaN, infinity, empty
            cells, and rare values that are absurdly far from all others on their device.
        mean: The mean of each feature, as float64 of shape (features,). It is 0 for a feature without values.
        variance: The population variance of each feature, with the same shape.
        histogram: The number of values in each bin, as int64 of shape (features, bins). The first and last bins include
            all values beyond them.
        edges: The edges of the bins, as float64 of shape (features, bins + 1).
        target_mean, target_variance: The same moments of each value of a flattened target, as float64 of shape
            (values,). They are empty unless the targets are numbers, with at most 1,024 values each.
    """

    devices: int
    left_out: int
    examples: int
    class_counts: Counts
    other_labels: int
    count: Counts
    missing: Counts
    mean: Floats
    variance: Floats
    histogram: Counts
    edges: Floats
    target_mean: Floats
    target_variance: Floats

    @property
    def std(self) -> Floats:
        """The standard deviation of each feature, as float64 of shape (features,)."""
        return np.sqrt(self.variance)

    @property
    def class_shares(self) -> Floats:
        """The fraction of the labels in each class, as float64 of shape (classes,)."""
        return self.class_counts / max(int(self.class_counts.sum()), 1)


def statistics_words(query: StatisticsQuery) -> int:
    """Return the number of words that answer a query."""
    if not query.features:
        return _WIDTH
    return _MOMENTS + query.features * (_PER_FEATURE + query.bins) + query.targets * _PER_FEATURE


def encode_statistics(query: StatisticsQuery, data: Dataset) -> tuple[int, ...]:
    """Return one device's words for all examples of a data set, even if ``data`` is a subset of them.

    There are no words if the examples do not have the query's number of features and targets.
    """
    width = sum(part.shape[-1] for part in data.all_inputs.values())
    words = _digits(width, _WIDTH, bits=1)
    if width != query.features:
        return () if query.features else tuple(words)
    targets = data.all_targets
    if query.targets not in (0, targets[:1].size):
        return ()
    words += (1, len(data.all_targets), *_count_labels(data, query.class_names).tolist())
    histograms: list[int] = []
    edges = iter(_edges(query))
    for part, scale in zip(data.all_inputs.values(), data.scales, strict=True):
        for feature in range(part.shape[-1]):
            moments, histogram = _measure(part[..., feature], scale or 1.0, next(edges))
            words += moments
            histograms += histogram.tolist()
    are_numbers = not data.names and targets.dtype.kind in "iuf"
    for place in range(query.targets):
        values = targets.reshape(len(targets), -1)[:, place] if are_numbers else np.empty(0)
        words += _measure(values, 1.0, np.zeros(1))[0]
    return (*words, *histograms)


def _count_labels(data: Dataset, class_names: Sequence[str]) -> Counts:
    known = {name.casefold(): number for number, name in enumerate(class_names)}
    # Without a model, a device numbers its class names in their order of appearance.
    numbers = np.array([known.get(name.casefold(), MAX_LABELS) for name in data.names], dtype=np.intp)
    counts = np.zeros(MAX_LABELS + 1, dtype=np.int64)
    are_classes = data.batch(np.arange(1))[1].dtype.kind == "i"
    for block in blocks(data.all_targets):
        labels = block.ravel().astype(np.intp) if are_classes else np.full(block.size, MAX_LABELS)
        if data.names:
            labels = np.append(numbers, MAX_LABELS)[np.minimum(labels, len(numbers))]
        counts += np.bincount(np.minimum(labels, MAX_LABELS), minlength=MAX_LABELS + 1)
    return counts


def plausible_range(values: NDArray[Any]) -> tuple[float, float]:
    """Return the limits beyond which a value of one feature is absurd. The values have shape (n, ...).

    The usual range omits at most three distinct values at each end, and only rare ones. So it keeps the many different
    peaks of a sparse feature such as rain, which a range between two quantiles would lose.
    """
    sample = values[:: 1 + values.size // _SAMPLED]
    ordered = np.sort(sample[np.isfinite(sample)].astype(np.float64))
    if not ordered.size:
        return -math.inf, math.inf
    # Overlapping windows repeat one reading as often as a window has rows.
    rare = min(max(int(_RARE * ordered.size), sample[0].size), ordered.size // 4)
    distinct = np.unique(ordered)
    codes = min(_ERROR_CODES, len(distinct) - 1)
    low, high = float(min(ordered[rare], distinct[codes])), float(max(ordered[-1 - rare], distinct[-1 - codes]))
    if low < high and ordered.size >= _MIN_FOR_SPREAD:
        margin = _SPREADS * (high - low)
    else:
        margin = _MAGNITUDES * max(abs(low), abs(high), 1.0)
    return low - margin, high + margin


def _measure(values: NDArray[Any], scale: float, edges: Floats) -> tuple[list[int], Counts]:
    """Return the moment words and the histogram of one feature, whose values have shape (n, ...)."""
    count = total = squares = 0
    histogram = np.zeros(len(edges) - 1, dtype=np.int64)
    # Bytes cannot be absurd, and the bright pixels of a dark image are not errors.
    low, high = (-math.inf, math.inf) if values.dtype == np.uint8 else plausible_range(values)
    for block in blocks(values):
        found = block[np.isfinite(block)].astype(np.float64)
        found = found[(low <= found) & (found <= high)] * scale
        if found.size:
            mean = round(float(found.mean()) * _UNIT)
            count += found.size
            total += mean * found.size
            squares += (mean * mean + round(float(found.var()) * _UNIT**2)) * found.size
            if histogram.size:
                histogram += np.histogram(found.clip(edges[0], edges[-1]), edges)[0]
    if abs(total) >= _ZERO or squares >> (4 * _DIGIT):
        # No word can hold such values, and clamped ones would falsify the fleet's mean.
        return [0, values.size, *_digits(_ZERO, 2), *_digits(0, 4)], np.zeros_like(histogram)
    return [count, values.size - count, *_digits(total + _ZERO, 2), *_digits(squares, 4)], histogram


def _edges(query: StatisticsQuery) -> Floats:
    if not query.bins:
        return np.zeros((query.features, 1))
    return np.linspace(query.low, query.high, query.bins + 1, axis=1, dtype=np.float64)


def _digits(number: int, count: int, *, bits: int = _DIGIT) -> list[int]:
    return [(number >> bits * place) & ((1 << bits) - 1) for place in range(count)]


def _number(digits: Sequence[int]) -> int:
    return sum(digit << _DIGIT * place for place, digit in enumerate(digits))


def majority_width(words: Sequence[int], *, count: int) -> int:
    """Return the number of features that more than half of ``count`` devices have, provided that there is one."""
    return sum((2 * votes > count) << place for place, votes in enumerate(words[:_WIDTH]))


def check_statistics(query: StatisticsQuery, words: Sequence[int], *, count: int) -> None:
    """Check the summed words of ``count`` devices.

    Raises:
        RemoteProtocolError: `OUT_OF_RANGE`: this many devices cannot have sent these words.
    """
    _require(max(words[: _LABELS - 1]) <= count and max(words) < count << _DIGIT, "a count is too large")
    if query.features:
        _require(words[_WIDTH] == count, "a contributor did not answer")
        decode_statistics(query, words, count=count)


def decode_statistics(query: StatisticsQuery, words: Sequence[int], *, count: int) -> Statistics:
    """Decode the summed answers to a query with features that ``count`` devices got. Raises like `check_statistics`."""
    devices, examples = words[_WIDTH:_LABELS]
    labels = np.array(words[_LABELS:_MOMENTS], dtype=np.int64)
    end = _MOMENTS + (query.features + query.targets) * _PER_FEATURE
    rows = [words[at : at + _PER_FEATURE] for at in range(_MOMENTS, end, _PER_FEATURE)]
    mean, variance = _means_and_variances(rows, devices)
    counts = np.array([row[:2] for row in rows[: query.features]], dtype=np.int64)
    histogram = np.array(words[end:], dtype=np.int64).reshape(query.features, query.bins)
    _require(not query.bins or np.array_equal(histogram.sum(axis=1), counts[:, 0]), "a histogram has a wrong total")
    classes = max(len(np.trim_zeros(labels[:-1], "b")), len(query.class_names))
    has_targets = all(row[0] for row in rows[query.features :])
    targets = slice(query.features, None) if has_targets else slice(0)
    return Statistics(
        devices=devices,
        left_out=count - devices,
        examples=examples,
        class_counts=labels[:classes],
        other_labels=int(labels[-1]),
        count=counts[:, 0],
        missing=counts[:, 1],
        mean=mean[: query.features],
        variance=variance[: query.features],
        target_mean=mean[targets],
        target_variance=variance[targets],
        histogram=histogram,
        edges=_edges(query),
    )


def _means_and_variances(
    rows: Sequence[Sequence[int]], devices: int
) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
    """Decode the summed words of each feature or target. The arithmetic is exact until the final division."""
    means = []
    variances = []
    for row in rows:
        count = row[0]
        total = _number(row[2:4]) - devices * _ZERO
        squares = _number(row[4:])
        spread = count * squares - total * total
        _require(spread >= 0, "a variance is negative")
        divisor = max(count, 1) * _UNIT
        means.append(total / divisor)
        variances.append(spread / divisor**2)
    return np.array(means), np.array(variances)


def _require(holds: bool, problem: str) -> None:
    if not holds:
        raise RemoteProtocolError(RejectReason.OUT_OF_RANGE, f"the statistics are invalid: {problem}")
