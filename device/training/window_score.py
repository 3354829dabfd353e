"""The score of a window of standardized readings: the larger of its shape and its level. Pure.

An autoencoder that knows slow signals copies any constant level. So its error shows a step, but no fault that lasts.

- *Shape* is the squared reconstruction error of the last five rows.
- *Level* is the square of those rows' mean.

Each term is a weighted sum over the channels. The weights come from the machine's own normal windows.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.data.own_statistics import find_drifting
from fleetfed.shared.model.arrays import Array

Terms = NDArray[np.float64]
_LEVEL: Final = 1
_LAST_ROWS: Final = 5
_FLOOR: Final = 0.01
"""Keeps a channel that the model copies perfectly from raising an alarm for a tiny error."""
_QUANTILE: Final = 0.99
_LEVEL_MARGIN: Final = 3.0
"""Healthy levels move with the season and the load, so a level must be further off than a shape."""


def levels_of(x: Array) -> Terms:
    """Return the levels of windows of shape (n, rows, channels), of shape (n, channels)."""
    levels: Terms = x[:, -_LAST_ROWS:].mean(axis=1, dtype=np.float64)
    return levels


def terms_of(x: Array, outputs: Array) -> Terms:
    """Return shape and level, of shape (n, 2, channels), for windows and their reconstructions."""
    errors = outputs.reshape(x.shape)[:, -_LAST_ROWS:].astype(np.float64) - x[:, -_LAST_ROWS:]
    return np.stack([np.square(errors).mean(axis=1), np.square(levels_of(x))], axis=1)


def suspects_of(x: Array, weighted: Terms) -> NDArray[np.intp]:
    """Return the channel that most likely causes each window's weighted terms, of shape (n,).

    One faulty channel spoils the reconstruction of the healthy ones too. So a channel's term counts more the further
    its own readings are from the mean.
    """
    peaks = np.square(x, dtype=np.float64).max(axis=1)
    suspects: NDArray[np.intp] = (weighted.max(axis=1) * (1 + peaks)).argmax(axis=1)
    return suspects


def weigh_terms(terms: Terms, levels: Terms) -> Terms:
    """Return weights of shape (2, channels) with which about 99 % of a machine's normal windows score at most 1.

    Args:
        terms, levels: those of the normal windows, in order of time.
    """
    # A noisy channel must not hide a quiet one.
    weights: Terms = 1 / (terms.mean(axis=0) + _FLOOR)
    # A machine that is still warming up would soon leave its usual level.
    weights[_LEVEL, find_drifting(levels, levels.var(axis=0) + 1e-11)] = 0
    usual = np.maximum(np.quantile((terms * weights).sum(axis=2), _QUANTILE, axis=0), 1)
    usual[_LEVEL] *= _LEVEL_MARGIN
    weights /= usual[:, None]
    return weights


def describe_levels(entry: Mapping[str, Any]) -> list[str]:
    """Return for each channel which level alone raises an alarm. It is empty for an ``anomaly`` entry without terms."""
    if "weights" not in entry:
        return []
    lines = []
    for mean, std, weight in zip(entry["mean"], entry["std"], entry["weights"][_LEVEL], strict=True):
        if weight:
            distance = std * math.sqrt(entry["threshold"] / weight)
            lines.append(f"a level below {mean - distance:.4g} or above {mean + distance:.4g} raises an alarm")
        else:
            lines.append("it drifts, so its level raises no alarm")
    return lines
