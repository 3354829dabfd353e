"""Decide whether one round's sum has ruined a version, from its score on the validation set. Pure.

A version's *gap* is how far it scores below the best version so far. A version is *ruined* if its gap exceeds both five
points and 1.5 times the largest gap of any accepted version after the tenth. The gap must also exceed the sampling
error. Early versions swing too much, so the rule starts with the 21st version.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from typing import Final

from fleetfed.shared.wire import codec
from fleetfed.shared.wire.fields import Count, Fraction
from fleetfed.shared.wire.metric import Metric

_VERSIONS_BEFORE_TRACKING_SCORE_DROPS: Final = 10
_MIN_VERSIONS_TO_JUDGE: Final = 20
_MIN_RUINOUS_SCORE_DROP: Final = 0.05
_RUINOUS_TO_LARGEST_DROP_RATIO: Final = 1.5
_MIN_RUINOUS_DROP_STANDARD_ERRORS: Final = 3


@dataclass(frozen=True, slots=True, kw_only=True)
class ScoreTrend:
    """A durable summary of the scores of one model's trained versions.

    Attributes:
        versions: The number of accepted versions.
        best: The highest score of an accepted version.
        largest_gap: The largest gap between a version after the tenth and the best version before it.
        metric: The metric of the scores. It is a fraction, and higher is better.
    """

    versions: Count = 0
    best: Fraction = 0.0
    largest_gap: Fraction = 0.0
    metric: Metric = field(default=Metric.ACCURACY, metadata=codec.SPARSE)

    def is_ruined(self, score: float, examples: int) -> bool:
        """Return whether the next version is ruined if it has this score on this number of examples."""
        # The standard error of the difference between two scores that are as good as the best one.
        error = math.sqrt(2 * self.best * (1 - self.best) / max(examples, 1))
        allowed_gap = max(
            _MIN_RUINOUS_SCORE_DROP,
            _RUINOUS_TO_LARGEST_DROP_RATIO * self.largest_gap,
            _MIN_RUINOUS_DROP_STANDARD_ERRORS * error,
        )
        return self.versions >= _MIN_VERSIONS_TO_JUDGE and self.best - score > allowed_gap

    def with_score(self, score: float) -> ScoreTrend:
        """Return the trend with one more accepted version."""
        gap = (
            max(self.largest_gap, self.best - score) if self.versions >= _VERSIONS_BEFORE_TRACKING_SCORE_DROPS else 0.0
        )
        return replace(self, versions=self.versions + 1, best=max(self.best, score), largest_gap=gap)
