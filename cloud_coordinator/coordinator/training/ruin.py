"""Decide whether one round's sum has ruined a version, from the accuracy on the validation set. Pure.

A version is *ruined* if it is more than five points below the best one, and 1.5 times further below it than any version
that was accepted after the tenth. Early versions swing too much, so the rule applies from the 21st on.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from fleetfed.shared.wire.fields import Count, Fraction

_SETTLED: Final = 10
_JUDGED: Final = 20
_LEAST_GAP: Final = 0.05
_BEYOND: Final = 1.5


@dataclass(frozen=True, slots=True, kw_only=True)
class Course:
    """The accuracy of the versions that rounds have made of one model; durable.

    Attributes:
        versions: The number of accepted versions.
        best: Their highest accuracy.
        largest_gap: How far a version after the tenth was below the best one before it, at most.
    """

    versions: Count = 0
    best: Fraction = 0.0
    largest_gap: Fraction = 0.0

    def is_ruined(self, accuracy: float) -> bool:
        """Return whether the next version is ruined if it has this accuracy."""
        return self.versions >= _JUDGED and self.best - accuracy > max(_LEAST_GAP, _BEYOND * self.largest_gap)

    def after(self, accuracy: float) -> Course:
        """Return the course with one more accepted version."""
        gap = max(self.largest_gap, self.best - accuracy) if self.versions >= _SETTLED else 0.0
        return Course(versions=self.versions + 1, best=max(self.best, accuracy), largest_gap=gap)
