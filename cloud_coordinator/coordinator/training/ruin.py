"""Decide whether one round's sum has ruined a version, from its score on the validation set. Pure.

A version is *ruined* if it is more than five points below the best one, and 1.5 times further below it than any version
that was accepted after the tenth. The gap must also exceed the sampling error. Early versions swing too much, so the
rule applies from the 21st on.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from typing import Final

from fleetfed.shared.wire import codec
from fleetfed.shared.wire.fields import Count, Fraction
from fleetfed.shared.wire.metric import Metric

_SETTLED: Final = 10
_JUDGED: Final = 20
_MIN_GAP: Final = 0.05
_BEYOND: Final = 1.5
_STANDARD_ERRORS: Final = 3


@dataclass(frozen=True, slots=True, kw_only=True)
class Course:
    """The scores of the versions that rounds have made of one model; durable.

    Attributes:
        versions: The number of accepted versions.
        best: Their highest score.
        largest_gap: How far a version after the tenth was below the best one before it, at most.
        metric: The metric of the scores. It is a fraction, and higher is better.
    """

    versions: Count = 0
    best: Fraction = 0.0
    largest_gap: Fraction = 0.0
    metric: Metric = field(default=Metric.ACCURACY, metadata=codec.SPARSE)

    def is_ruined(self, score: float, examples: int) -> bool:
        """Return whether the next version is ruined if it has this score on so many examples."""
        # The standard error of the difference between two scores that are as good as the best one.
        error = math.sqrt(2 * self.best * (1 - self.best) / max(examples, 1))
        allowed = max(_MIN_GAP, _BEYOND * self.largest_gap, _STANDARD_ERRORS * error)
        return self.versions >= _JUDGED and self.best - score > allowed

    def after(self, score: float) -> Course:
        """Return the course with one more accepted version."""
        gap = max(self.largest_gap, self.best - score) if self.versions >= _SETTLED else 0.0
        return replace(self, versions=self.versions + 1, best=max(self.best, score), largest_gap=gap)
