"""Make held-out scores comparable after the devices' data have changed, as with the seasons. Pure.

If the same version is scored twice, only the data can explain the difference. A version's *data shift* adds up these
differences over its ancestors and itself: in points for an accuracy, or as the logarithm of a factor for an error or a
loss. Damage from training is never part of it, so a model cannot decay unnoticed in many short runs.

Easier data reduce the shift, or noise and the seasons would loosen the checks without end. It never falls below 0.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Final

from fleetfed.shared.wire.metric import Metric, Score

DATA_SHIFT: Final = "data_shift"
"""Name of the data shift among a version's metrics. It refers to the model's own metric, and is 0 if missing."""
_LARGEST_STEP: Final = math.log(10)
"""A larger rise of an error between two runs needs the operator, because the score may be false."""
_LARGEST: Final = 50.0
"""The largest shift that is applied, so that false scores cannot cause an overflow."""


def shift_of(metrics: Mapping[str, float]) -> float:
    """Return the data shift at which a version was last scored."""
    return metrics.get(DATA_SHIFT, 0.0)


def shift_between(before: Score, after: Score) -> float:
    """Return the shift between two scores of one version. It is negative if the data have become easier."""
    if not before.metric.lower_is_better:
        return before.value - after.value
    if min(before.value, after.value) <= 0:
        return 0.0
    return min(math.log(after.value) - math.log(before.value), _LARGEST_STEP)


def shifted(value: float, metric: Metric, shift: float) -> float:
    """Return the score to expect on data that are harder by ``shift``."""
    return value * math.exp(min(shift, _LARGEST)) if metric.lower_is_better else max(0.0, value - shift)


def at_shift(metrics: Mapping[str, float], shift: float) -> Mapping[str, float]:
    """Return a version's metrics with the held-out score to expect at a later data shift."""
    score = Score.of(metrics)
    harder_by = shift - shift_of(metrics)
    if score is None or not score.held_out or harder_by <= 0:
        return metrics
    return {**metrics, score.metric.of_holdout: shifted(score.value, score.metric, harder_by)}
