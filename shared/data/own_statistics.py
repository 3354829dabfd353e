"""Standardize each machine's examples by its own statistics, for a card with `Scaling.DEVICE`.

A fleet's standard deviation is mostly the difference between its machines, and hides a fault of any one of them.
"""

from __future__ import annotations

import math
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.model.arrays import Array, passes
from fleetfed.shared.model.series import Series

DEVIATIONS_IN_RANGE: Final = 30.0
"""The standard deviations that a classifier treats as a channel's whole range."""
_DRIFTING: Final = 0.3
"""The share of a channel's variance that a straight line over time must explain for the channel to drift."""
_SAMPLED: Final = 1 << 19
_CLIPPED: Final = 0.01
"""The fraction at each end that is clipped."""
_ABSURD: Final = 20.0
"""The standard deviations beyond which a rare value is an error of the sensor."""
_MAX_ABSURD: Final = 0.25
"""If a larger fraction of the examples has such values, these are the machine's usual peaks."""
_RECURRING: Final = 3


class OwnStatistics(NamedTuple):
    """The mean and the standard deviation of each channel, as float32 of shape (channels,)."""

    mean: NDArray[np.float32]
    std: NDArray[np.float32]

    def standardize(self, x: Array) -> NDArray[np.float32]:
        """Return values of shape (..., channels) in standard deviations from the mean."""
        standardized: NDArray[np.float32] = (x.astype(np.float32, copy=False) - self.mean) / self.std
        return standardized

    def describe(self) -> dict[str, list[float]]:
        """Return the entries for ``model.json``."""
        return {"mean": self.mean.tolist(), "std": self.std.tolist()}


def measure(x: Array, series: Series | None) -> OwnStatistics:
    """Return robust statistics of one machine's examples, which have the shape (n, ..., channels)."""
    rows = x[:: 1 + x.size // _SAMPLED].reshape(-1, x.shape[-1])
    moments = [_moments(column.astype(np.float64)) for column in rows.T]
    mean, std = np.array(moments).T
    # A constant channel has no deviation. A hundredth of its range, or of its size, then counts as one.
    if series is None:
        fallback = np.where(mean == 0, 1.0, np.abs(mean) / 100)
    else:
        fallback = np.array([np.ptp(channel.range) / 100 for channel in series.channels])
    std = np.where(std > 1e-7 * np.abs(mean), std, fallback)
    return OwnStatistics(mean.astype(np.float32), np.maximum(std, 1e-30).astype(np.float32))


def measure_for_classes(normal: Array, series: Series) -> OwnStatistics:
    """Return a classifier's statistics of normal windows of shape (n, rows, channels), which are in order of time.

    A drifting channel is scaled by its range. Otherwise, the classifier would learn that a fault is what comes later.
    """
    mean, std = measure(normal, series)
    is_drifting = find_drifting(normal.mean(axis=1, dtype=np.float64) - mean, np.square(std, dtype=np.float64))
    widths = np.array([np.ptp(channel.range) for channel in series.channels], np.float32)
    return OwnStatistics(mean, np.where(is_drifting, np.maximum(widths / DEVIATIONS_IN_RANGE, std), std))


def find_drifting(levels: Array, variances: Array) -> NDArray[np.bool_]:
    """Return for each channel whether it drifts, from its levels of shape (n, channels) in order of time."""
    line = np.linspace(-1, 1, len(levels)) * math.sqrt(3)
    explained = np.square(line @ levels / len(levels))
    return np.asarray(explained > _DRIFTING * variances)


def _moments(values: NDArray[np.float64]) -> tuple[float, float]:
    # In a short history, one error code can be more than the clipped fraction.
    low, median, high = np.quantile(values, [0.05, 0.5, 0.95])
    is_far = np.abs(values - median) > _ABSURD * (high - low)
    if high > low and len(np.unique(values[is_far])) == 1:
        values = values[~is_far]
    lowest = np.quantile(values, _CLIPPED, method="higher")
    highest = np.quantile(values, 1 - _CLIPPED, method="lower")
    clipped = np.clip(values, lowest, highest)
    return float(clipped.mean()), float(clipped.std())


def find_plausible(x: Array, statistics: OwnStatistics) -> NDArray[np.bool_]:
    """Return False for each example with an absurd value, which would dominate the gradient and the threshold."""
    distance = _ABSURD * statistics.std
    is_plausible = passes(x, lambda block: np.abs(block - statistics.mean) <= distance)
    if is_plausible.mean() < 1 - _MAX_ABSURD:
        is_plausible = passes(x, lambda block: np.abs(block - statistics.mean) <= _ABSURD * distance)
    return is_plausible


def find_usual(standardized: Array) -> NDArray[np.bool_]:
    """Return False for each window with an absurd value in a channel that has had fewer than three such peaks.

    The windows have the shape (n, rows, channels), and are in order of time. A peak that recurs must be part of the
    threshold, although it does not train.
    """
    is_far = (np.abs(standardized) > _ABSURD).any(axis=1)
    peaks = (np.diff(is_far, axis=0, prepend=0) == 1).sum(axis=0)
    is_error = (peaks < _RECURRING) & (is_far.mean(axis=0) <= _MAX_ABSURD)
    return ~np.asarray((is_far & is_error).any(axis=1))
