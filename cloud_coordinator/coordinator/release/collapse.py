"""Decide whether a version has collapsed, by held-out scores that need no confirmation. Pure.

One device can make such a score up. A false low score only delays a release. A false high score must not become the
baseline, so the baseline is the second-best score. The best one counts only against a model that guesses.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from fleetfed.cloud_coordinator.coordinator.training.divergence import LARGE_FALL, is_guessing
from fleetfed.shared.wire.metric import NOISE, Metric, Score, worse_by

_LARGE_RISE: Final = 0.5
"""The counterpart of `LARGE_FALL` for an error or a loss, as a part of its value before."""
_MOST_NOISE: Final = LARGE_FALL / 4
"""The most DP noise with which a large fall is not chance."""


def held_out_score(metrics: Mapping[str, float], monitor: Metric | None) -> Score | None:
    """Return a version's score on held-out examples, unless it has a validation score or too much DP noise."""
    score = Score.of(metrics, monitor)
    return score if score is not None and score.held_out and metrics.get(NOISE, 0.0) <= _MOST_NOISE else None


def fell_from(score: Score, earlier: Iterable[Score], *, chance: float) -> float | None:
    """Return the baseline from which a score has collapsed, or None if it has not.

    Args:
        score: The score of a version.
        earlier: The scores of other versions, in the same metric.
        chance: The accuracy of guessing.
    """
    metric = score.metric
    best_first = sorted((each.value for each in earlier), reverse=not metric.lower_is_better)
    rank = 0 if has_learned_nothing(score, chance=chance) else 1
    if len(best_first) <= rank:
        return None
    large = _LARGE_RISE if metric.lower_is_better else LARGE_FALL
    # A fall of exactly 20 points must not depend on rounding errors.
    fall = round(worse_by(best_first[rank], score.value, metric), 3)
    return best_first[rank] if fall > large else None


def has_learned_nothing(score: Score, *, chance: float) -> bool:
    """Return whether a score is that of a random model. With many classes, a few points are already progress."""
    return score.metric is Metric.ACCURACY and is_guessing(score.value, chance) and score.value <= 2 * chance
