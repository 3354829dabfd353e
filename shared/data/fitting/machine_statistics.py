"""Standardize each machine's examples by its own statistics, for a card with `Scaling.DEVICE`.

A fleet's standard deviation is mostly the difference between its machines, so it would hide a single machine's fault.
"""

from __future__ import annotations

import math
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.model.arrays import Array, examples_passing
from fleetfed.shared.model.series import Series

STDS_PER_CHANNEL_RANGE: Final = 30.0
"""A classifier treats a channel's whole range as this many standard deviations."""
_DRIFT_VARIANCE_FRACTION: Final = 0.3
"""A channel drifts if a linear trend over time explains more than this fraction of its variance."""
_MAX_SAMPLED_VALUES: Final = 1 << 19
_WINSORIZE_FRACTION: Final = 0.01
"""This fraction of the values is clipped at each end."""
_OUTLIER_STDS: Final = 20.0
"""A rare value beyond this many standard deviations is a sensor error."""
_MAX_OUTLIER_EXAMPLE_FRACTION: Final = 0.25
"""If a larger fraction of the examples has outliers, these count as the machine's normal peaks."""
_MIN_RECURRING_PEAKS: Final = 3


class MachineStatistics(NamedTuple):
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


def measure(x: Array, series: Series | None) -> MachineStatistics:
    """Return robust statistics of one machine's examples, which have the shape (n, ..., channels)."""
    rows = x[:: 1 + x.size // _MAX_SAMPLED_VALUES].reshape(-1, x.shape[-1])
    moments = [_moments(column.astype(np.float64)) for column in rows.T]
    mean, std = np.array(moments).T
    # A constant channel has no deviation, so a hundredth of its range or magnitude is used instead.
    if series is None:
        fallback = np.where(mean == 0, 1.0, np.abs(mean) / 100)
    else:
        fallback = np.array([np.ptp(channel.range) / 100 for channel in series.channels])
    std = np.where(std > 1e-7 * np.abs(mean), std, fallback)
    return MachineStatistics(mean.astype(np.float32), np.maximum(std, 1e-30).astype(np.float32))


def measure_for_classes(normal: Array, series: Series) -> MachineStatistics:
    """Return the statistics for a classifier, from normal windows of shape (n, rows, channels) in time order.

    A drifting channel is scaled by its range. Otherwise, the classifier would mistake the drift for a fault.
    """
    mean, std = measure(normal, series)
    trend_variances = measure_trend_variances(normal.mean(axis=1, dtype=np.float64) - mean)
    is_drifting = trend_variances > _DRIFT_VARIANCE_FRACTION * np.square(std, dtype=np.float64)
    widths = np.array([np.ptp(channel.range) for channel in series.channels], np.float32)
    return MachineStatistics(mean, np.where(is_drifting, np.maximum(widths / STDS_PER_CHANNEL_RANGE, std), std))


def measure_trend_variances(levels: Array) -> Array:
    """Return each channel's variance that a linear trend explains, from centered values (n, channels) in time order."""
    line = np.linspace(-1, 1, len(levels)) * math.sqrt(3)
    return np.asarray(np.square(line @ levels / len(levels)))


def _moments(values: NDArray[np.float64]) -> tuple[float, float]:
    # Remove a single far-off value first. In a short history, an error code can be too frequent for the clipping below.
    in_order = np.sort(values)
    low, median, high = np.interp(np.array([0.05, 0.5, 0.95]) * (len(values) - 1), np.arange(len(values)), in_order)
    is_far = np.abs(values - median) > _OUTLIER_STDS * (high - low)
    if high > low and len(far := np.unique(values[is_far])) == 1:
        values, in_order = values[~is_far], in_order[in_order != far[0]]
    lowest = in_order[math.ceil(_WINSORIZE_FRACTION * (len(values) - 1))]
    highest = in_order[math.floor((1 - _WINSORIZE_FRACTION) * (len(values) - 1))]
    clipped = np.clip(values, lowest, highest)
    return float(clipped.mean()), float(clipped.std())


def find_plausible(x: Array, statistics: MachineStatistics) -> NDArray[np.bool_]:
    """Return False for each example with an outlier, which would dominate the gradient and the threshold."""
    distance = _OUTLIER_STDS * statistics.std
    is_plausible = examples_passing(x, lambda block: np.abs(block - statistics.mean) <= distance)
    if is_plausible.mean() < 1 - _MAX_OUTLIER_EXAMPLE_FRACTION:
        is_plausible = examples_passing(x, lambda block: np.abs(block - statistics.mean) <= _OUTLIER_STDS * distance)
    return is_plausible


def find_without_rare_peaks(standardized: Array) -> NDArray[np.bool_]:
    """Return False for each window with an outlier in a channel that has had fewer than three such peaks.

    The windows have the shape (n, rows, channels), and are in chronological order. A recurring peak must count toward
    the threshold, although it is not used for training.
    """
    is_far = (np.abs(standardized) > _OUTLIER_STDS).any(axis=1)
    peaks = (np.diff(is_far, axis=0, prepend=0) == 1).sum(axis=0)
    is_error = (peaks < _MIN_RECURRING_PEAKS) & (is_far.mean(axis=0) <= _MAX_OUTLIER_EXAMPLE_FRACTION)
    return ~np.asarray((is_far & is_error).any(axis=1))
