"""Detect anomalies by an autoencoder's reconstruction error, with a threshold from the device's own examples."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.device.training import window_score
from fleetfed.shared.data.fitting.machine_statistics import MachineStatistics

MAX_THRESHOLD_EXAMPLES: Final = 1000
"""A threshold is computed from at most this many of the latest held-out examples."""
MIN_THRESHOLD_EXAMPLES: Final = 5
_THRESHOLD_QUANTILE: Final = 0.99
_MIN_ERROR_THRESHOLD: Final = 1e-30


@dataclass(frozen=True, slots=True, eq=False)
class Anomaly:
    """The result of `CurrentModel.anomaly`. For one example, it is true if the example is an anomaly.

    Attributes:
        error: The mean squared difference between input and reconstruction. Differences are in standard deviations if
            the input is standardized, and otherwise in the input's unit. It is a float for one example, and float64 of
            shape (n,) for a batch. For a detector of channels, it is the larger of the window's Mahalanobis distance
            and its error, relative to what is usual for the machine (docs/how-to/sensors.md).
        threshold: The error above which an example is an anomaly.
        channel: The index of the channel, along the input's last axis, that most likely causes the error. It is an int
            for one example, and intp of shape (n,) for a batch.

    Examples:
        The fleet trains an autoencoder, and this device's normal readings are from 0 to 1.

        >>> import numpy as np
        >>> from fleetfed.device import CurrentModel
        >>> model = CurrentModel("state/release")
        >>> anomaly = model.anomaly(np.full(model.about["inputs"][0]["shape"], 50.0))
        >>> anomaly.is_anomaly, anomaly.error > anomaly.threshold
        (True, True)
    """

    error: Any
    threshold: float
    channel: Any

    @property
    def is_anomaly(self) -> Any:
        """Whether the error exceeds the threshold or is NaN: one bool, or bool of shape (n,) for a batch."""
        normal = self.error <= self.threshold
        return ~normal if isinstance(normal, np.ndarray) else not normal

    def __bool__(self) -> bool:
        return bool(self.is_anomaly)


def detect(
    x: NDArray[Any], outputs: NDArray[Any], std: Sequence[float], entry: Mapping[str, Any], threshold: float
) -> Anomaly:
    """Score a batch. Devices, applications, simulations and backtests all use this.

    Args:
        x: the inputs, of shape (n, ..., channels).
        outputs: the model's reconstructions of ``x``.
        std: as for `channel_errors`.
        entry: the machine's ``anomaly`` entry; empty if it has none.
        threshold: the largest normal error.
    """
    if "precision" in entry:
        # An infinite input gives NaN, which is an anomaly.
        with np.errstate(invalid="ignore"):
            distances, contributions = window_score.measure_distances(x, np.array(entry["precision"]))
            errors = window_score.reconstruction_errors(x, outputs) * entry["error_weights"]
            causes = window_score.likeliest_causes(x, np.maximum(contributions, errors))
            return Anomaly(np.maximum(distances, errors.sum(axis=1)), threshold, causes)
    errors = channel_errors(x, outputs, std)
    return Anomaly(errors.mean(axis=1), threshold, errors.argmax(axis=1))


def detect_during_outage(window: NDArray[Any], entry: Mapping[str, Any]) -> Anomaly | None:
    """Score a window by the Mahalanobis distance of its working channels; None if there are none.

    The model is not run, because it needs all channels.

    Args:
        window: raw readings of shape (rows, channels). A missing or stuck one is NaN.
        entry: the machine's ``anomaly`` entry.
    """
    if "precision" not in entry:
        return None
    is_broken = np.asarray(np.isnan(window[-window_score.SCORED_LAST_ROWS_PER_WINDOW :]).any(axis=0))
    precision = window_score.marginalize(np.array(entry["precision"]), is_broken)
    if not precision.any():
        return None
    x = np.nan_to_num(statistics_in(entry).standardize(window[None]))
    distances, contributions = window_score.measure_distances(x, precision)
    return Anomaly(float(distances[0]), entry["threshold"], int(window_score.likeliest_causes(x, contributions)[0]))


def channel_errors(x: NDArray[Any], outputs: NDArray[Any], std: Sequence[float]) -> NDArray[np.float64]:
    """Return mean squared errors of shape (n, channels), from inputs and outputs of shape (n, ..., channels).

    ``std`` has the standard deviation of each channel if the file standardizes its input, and is otherwise empty.
    Differences are divided by it, so that a channel with a large variance cannot hide a fault in a quiet one.
    """
    difference = outputs.reshape(x.shape).astype(np.float64) - x
    if std:
        difference /= np.array(std)
    errors: NDArray[np.float64] = np.square(difference).reshape(len(x), -1, x.shape[-1]).mean(axis=1)
    return errors


def describe_threshold(errors: NDArray[np.float64], margin: float) -> dict[str, Any] | None:
    """Return the ``anomaly`` entry of ``model.json``; None if there are too few errors, or one is not finite.

    The threshold is the conformal 99 % quantile times a margin. The quantile alone would give 1 % false alarms only on
    a machine that never drifts.
    """
    if len(errors) < MIN_THRESHOLD_EXAMPLES or not np.isfinite(errors).all():
        return None
    rank = min(math.ceil(_THRESHOLD_QUANTILE * (len(errors) + 1)), len(errors))
    threshold = max(margin * float(np.sort(errors)[rank - 1]), _MIN_ERROR_THRESHOLD)
    return {"threshold": threshold, "margin": margin, "examples": len(errors)}


def statistics_in(entry: Mapping[str, Any]) -> MachineStatistics:
    """Return the machine's statistics from an entry ``anomaly`` or ``statistics``."""
    return MachineStatistics(np.array(entry["mean"], np.float32), np.array(entry["std"], np.float32))
