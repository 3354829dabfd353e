"""Score a window of standardized readings as the larger of two process-monitoring statistics, without I/O.

- The *distance* is the squared Mahalanobis distance from the machine's mean (Hotelling's T²). It detects abnormal
  values, and channels that no longer move together.
- The *error* is an autoencoder's squared reconstruction error (SPE). It detects changed patterns over time. The
  built-in detector has none.

Both are means over the last five rows. See Qin, "Statistical process monitoring: basics and beyond" (2003).
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.data.fitting.machine_statistics import measure_trend_variances
from fleetfed.shared.model.arrays import Array

SCORED_LAST_ROWS_PER_WINDOW: Final = 5
_VARIANCE_FLOOR: Final = 0.01
"""Prevents alarms for tiny deviations where a correlation or a reconstruction has always been exact."""
_NORMAL_ERROR_LIMIT_QUANTILE: Final = 0.99
_ERROR_MARGIN_FACTOR: Final = 3.0
"""Raises the error limit. The model was trained on the calibration windows, so later windows have larger errors."""
_EXTRAPOLATED_TREND_VARIANCE_FACTOR: Final = 27.0
"""A calibration can be renewed once the history has doubled. A channel that rose by R is then 1.5 R above its old
mean. Its trend had a variance of R² / 12, and (1.5 R)² is 27 times that."""


def reconstruction_errors(x: Array, outputs: Array) -> Array:
    """Return errors of shape (n, channels), for windows of shape (n, rows, channels) and their reconstructions."""
    differences = (
        outputs.reshape(x.shape)[:, -SCORED_LAST_ROWS_PER_WINDOW:].astype(np.float64)
        - x[:, -SCORED_LAST_ROWS_PER_WINDOW:]
    )
    return np.asarray(np.square(differences).mean(axis=1))


def fit_error_weights(errors: Array) -> Array:
    """Return each channel's weight, from the `reconstruction_errors` of a machine's normal windows."""
    # A noisy channel must not hide a quiet one.
    weights = 1 / (errors.mean(axis=0) + _VARIANCE_FLOOR)
    return np.asarray(weights / (_ERROR_MARGIN_FACTOR * _normal_limit(errors @ weights)))


def fit_precision(x: Array, is_dead: NDArray[np.bool_], *, expects_drift: bool) -> Array:
    """Return the inverse covariance of normal windows, scaled so that 99 % of them have a distance of at most 1.

    Args:
        x: the windows in time order, of shape (n, rows, channels).
        is_dead: a mask of shape (channels,).
        expects_drift: whether to widen each channel's variance, so that its trend can continue without an alarm.

    Returns:
        A matrix of shape (channels, channels). The rows and columns of dead channels are zero.
    """
    rows = x[:, -1].astype(np.float64)
    covariance = rows.T @ rows / len(rows) + _VARIANCE_FLOOR * np.eye(rows.shape[1])
    if expects_drift:
        levels = x[:, -SCORED_LAST_ROWS_PER_WINDOW:].mean(axis=1, dtype=np.float64)
        # Widen each channel separately, because real channels do not keep drifting in the same ratio.
        covariance += np.diag(_EXTRAPOLATED_TREND_VARIANCE_FACTOR * measure_trend_variances(levels))
    precision = marginalize(np.linalg.inv(covariance), is_dead)
    distances, _ = measure_distances(x, precision)
    return precision / _normal_limit(distances)


def _normal_limit(values: Array) -> float:
    return max(float(np.quantile(values, _NORMAL_ERROR_LIMIT_QUANTILE)), 1.0)


def marginalize(precision: Array, is_ignored: NDArray[np.bool_]) -> Array:
    """Return the inverse covariance without the ignored channels (the Schur complement), in the same shape."""
    for channel in np.flatnonzero(is_ignored & (precision.diagonal() > 0)):
        column = precision[:, channel]
        precision = precision - np.outer(column, column) / column[channel]
    return np.asarray(precision * np.outer(~is_ignored, ~is_ignored))


def measure_distances(x: Array, precision: Array) -> tuple[Array, Array]:
    """Return the windows' distances, of shape (n,), and each channel's contribution, of shape (n, channels).

    A contribution is how far the distance would fall without that channel (Alcala and Qin 2009).
    """
    rows = x[:, -SCORED_LAST_ROWS_PER_WINDOW:].astype(np.float64)
    weighted = rows @ precision
    diagonal = np.where(precision.diagonal() > 0, precision.diagonal(), 1)
    return (weighted * rows).sum(axis=2).mean(axis=1), np.square(weighted).mean(axis=1) / diagonal


def likeliest_causes(x: Array, contributions: Array) -> NDArray[np.intp]:
    """Return the index of each window's likeliest faulty channel, from contributions of shape (n, channels).

    One faulty channel also raises the contributions of related ones. So a channel counts more the further its own
    readings are from the mean.
    """
    magnitudes = np.abs(x)
    # Folding the rows is several times faster than NumPy's maximum along a middle axis.
    while (rows := magnitudes.shape[1]) > 1:
        magnitudes = np.maximum(magnitudes[:, : (rows + 1) // 2], magnitudes[:, rows // 2 :])
    peaks = np.square(magnitudes[:, 0], dtype=np.float64)
    return np.asarray((contributions * (1 + peaks)).argmax(axis=1))


def describe_levels(entry: Mapping[str, Any]) -> list[str]:
    """Describe for each channel which values always raise an alarm; empty if ``entry`` has no precision matrix."""
    if "precision" not in entry:
        return []
    precision = np.array(entry["precision"])
    lines = []
    for channel, (mean, std) in enumerate(zip(entry["mean"], entry["std"], strict=True)):
        weight = marginalize(precision, np.arange(len(precision)) != channel)[channel, channel]
        if weight > 0:
            limit = std * math.sqrt(entry["threshold"] / weight)
            lines.append(f"a level below {mean - limit:.4g} or above {mean + limit:.4g} raises an alarm")
        else:
            lines.append("it is dead, so its level raises no alarm")
    return lines
