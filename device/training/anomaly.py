"""Detect anomalies by an autoencoder's reconstruction error, with a threshold from the device's own examples."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

MOST_EXAMPLES: Final = 1000
"""The latest held-out examples from which a threshold is computed."""
FEWEST_EXAMPLES: Final = 5


@dataclass(frozen=True, slots=True, eq=False)
class Anomaly:
    """The result of `CurrentModel.anomaly`. For one example, it is true if the example is an anomaly.

    Attributes:
        error: The mean squared difference between input and reconstruction. Differences are in standard deviations if
            the model standardizes its input, and otherwise in the input's unit. It is a float for
            one example, and has shape (n,) for a batch.
        threshold: The error above which an example is an anomaly.
    """

    error: Any
    threshold: float

    @property
    def is_anomaly(self) -> Any:
        """Whether the error exceeds the threshold or is NaN: a bool for one example, and shape (n,) for a batch."""
        normal = self.error <= self.threshold
        return ~normal if isinstance(normal, np.ndarray) else not normal

    def __bool__(self) -> bool:
        return bool(self.is_anomaly)


def reconstruction_errors(x: NDArray[Any], outputs: NDArray[Any], std: Sequence[float]) -> NDArray[np.float64]:
    """Return the mean squared error of each example, shape (n,), from inputs and outputs of shape (n, ..., features).

    ``std`` has the standard deviation of each feature if the model standardizes its input, and is otherwise empty.
    Errors are divided by it, so that a feature with a large variance cannot hide a fault in a quiet one.
    """
    difference = ((outputs.reshape(x.shape).astype(np.float64) - x) / (np.array(std) if std else 1)).reshape(len(x), -1)
    errors: NDArray[np.float64] = np.square(difference).mean(axis=1)
    return errors


def describe_threshold(errors: NDArray[np.float64], quantile: float) -> dict[str, Any] | None:
    """Return the ``anomaly`` entry of ``model.json``; None if there are too few errors, or one is not finite.

    The threshold is the conformal quantile. A new normal example exceeds it with a probability of at most
    ``1 - quantile``, or ``1 / (n + 1)`` if that is larger.
    """
    if len(errors) < FEWEST_EXAMPLES or not np.isfinite(errors).all():
        return None
    rank = min(math.ceil(quantile * (len(errors) + 1)), len(errors))
    return {"threshold": float(np.sort(errors)[rank - 1]), "quantile": quantile, "examples": len(errors)}
