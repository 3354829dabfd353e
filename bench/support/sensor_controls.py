"""What a user would do without FleetFed, in NumPy and scikit-learn. This shares no code with FleetFed.

``values`` is one machine's rows, of shape (rows, channels), with NaN in gaps. Those before ``split`` train.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np
from sklearn.ensemble import RandomForestClassifier
from sklearn.linear_model import RidgeCV

_WINDOW: Final = 30
_STEP: Final = 15
"""The rows between a forest's windows of a long recording."""


def _windows(values: Any, ends: Any) -> Any:
    return values[ends[:, None] + np.arange(1 - _WINDOW, 1)]


def _earlier_days(values: Any, rows: Any, last: Any, day: int) -> Any:
    """Return the values a day and a week before some rows, and the median of seven days."""
    at = rows[:, None] - day * np.arange(1, 8)
    found = np.where((at >= 0)[..., None], values[np.maximum(at, 0)], np.nan)
    median = np.nanmedian(found, axis=1)
    median = np.where(np.isnan(median), last, median)[:, None]
    return np.concatenate([np.where(np.isnan(found), median, found)[:, [0, 6]], median], axis=1)


def forecast_errors(values: Any, split: int, horizon: int, day: int) -> dict[str, Any]:
    """Return each method's summed absolute errors by channel. After a gap, all repeat the last value for a window."""
    ends = np.arange(_WINDOW - 1, len(values) - horizon)
    ends = ends[np.isfinite(values[ends] + values[ends + horizon]).all(1)]
    x, last = _windows(values, ends), values[ends]
    change = values[ends + horizon] - last
    days = [_earlier_days(values, rows, last, day) for rows in (ends, ends + horizon)]
    is_whole, scale = np.isfinite(x).all((1, 2)), np.nanstd(values[:split], 0) + 1e-3
    features = (np.concatenate([x, *days], 1) - last[:, None]) / scale
    angles = 2 * np.pi * ends[:, None] / day * np.array([1, 2])
    trains = is_whole & (ends + horizon < split)
    ridge = np.zeros_like(change)
    for channel in range(values.shape[1] if trains.sum() > 2 else 0):
        inputs = np.c_[features[..., channel], np.sin(angles), np.cos(angles)]
        model = RidgeCV(np.logspace(-1, 4, 6)).fit(inputs[trains], change[trains, channel])
        ridge[is_whole, channel] = model.predict(inputs[is_whole])
    guesses = {"last value": 0, "usual day": (days[1][:, 2] - last) * is_whole[:, None], "ridge": ridge}
    return {name: abs(guess - change)[ends >= split].sum(0) for name, guess in guesses.items()}


def forest(machines: list[tuple[Any, Any, int]], *, standardize: bool) -> tuple[Any, Any]:
    """Train a random forest on the data of all machines, and return the labels and its answers for later windows.

    Args:
        machines: the values, the label of each row, and the split.
        standardize: whether each machine is standardized by its earlier rows without a fault.
    """
    parts = []
    for values, labels, split in machines:
        ends = np.arange(_WINDOW - 1, len(values), _STEP if len(values) > 2000 else 1)
        x, y = _windows(values, ends), labels[ends]
        if standardize:
            normal = values[:split][np.isin(labels[:split], ["", "normal"])]
            x = (x - np.nanmean(normal, 0)) / np.nanstd(normal, 0)
        is_usable = np.isfinite(x).all((1, 2)) & (y != "") & (_windows(labels, ends) == y[:, None]).all(1)
        parts.append((_statistics(x), y, is_usable & (ends < split), is_usable & (ends - _WINDOW + 1 >= split)))
    x, y, trains, is_later = map(np.concatenate, zip(*parts, strict=True))
    return y[is_later], RandomForestClassifier(60, random_state=0).fit(x[trains], y[trains]).predict(x[is_later])


def _statistics(x: Any) -> Any:
    shape = (x - x.mean(1, keepdims=True)) / (x.std(1, keepdims=True) + 1e-6)
    correlation, roughness = (shape * np.roll(shape, 1, 2)).mean(1), abs(np.diff(x, axis=1)).mean(1)
    return np.concatenate([x.mean(1), x.std(1), x.min(1), x.max(1), roughness, x[:, -1] - x[:, 0], correlation], 1)
