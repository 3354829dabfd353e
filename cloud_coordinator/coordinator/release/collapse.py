"""Decide whether a version has collapsed, by scores that need no confirmation. Pure.

A version has *collapsed* if it only guesses, or if its held-out score is far worse than the baseline. One device can
make such a score up. A false low score only delays a release. A false high score must not become the baseline, so the
baseline is the second-best score.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from fleetfed.cloud_coordinator.coordinator.training.divergence import LARGE_FALL, is_guessing
from fleetfed.shared.wire.metric import NOISE, Metric, Score, worse_by

_LARGE_RISE: Final = 0.5
"""The counterpart of `LARGE_FALL` for an error or a loss, as a part of its value before."""
_MAX_NOISE: Final = LARGE_FALL / 4
"""The most DP noise with which a large fall is not chance."""


def held_out_score(metrics: Mapping[str, float], monitor: Metric | None) -> Score | None:
    """Return a version's score on held-out examples, unless it has a validation score or too much DP noise."""
    score = Score.of(metrics, monitor)
    return score if score is not None and score.held_out and metrics.get(NOISE, 0.0) <= _MAX_NOISE else None


def large_fall(metric: Metric) -> float:
    """Return the `worse_by` beyond which a score has collapsed."""
    return _LARGE_RISE if metric.lower_is_better else LARGE_FALL


def collapse(
    metrics: Mapping[str, float], others: Iterable[Mapping[str, float]], *, chance: float, monitor: Metric | None
) -> str:
    """Return how a version has collapsed, as words that follow its name; or an empty string.

    Args:
        metrics: The metrics of the version.
        others: The metrics of the versions to compare it with.
        chance: The accuracy of guessing, or 0 for a model with another metric.
        monitor: The metric that decides, or None for the model's own.
    """
    accuracy = Score.of(metrics, Metric.ACCURACY)
    if chance and accuracy is not None and is_guessing(accuracy.value, chance):
        return f"has an accuracy of {accuracy.value:.4g}, which is about that of guessing"
    score = held_out_score(metrics, monitor)
    if score is None:
        return ""
    metric = score.metric
    scores = filter(None, (held_out_score(each, metric) for each in others))
    best_first = sorted((each.value for each in scores), reverse=not metric.lower_is_better)
    # A fall of exactly 20 points must not depend on rounding errors.
    if len(best_first) < 2 or round(worse_by(best_first[1], score.value, metric), 3) <= large_fall(metric):
        return ""
    return f"has {metric.of_holdout} {score.value:.4g}, down from {best_first[1]:.4g}"
