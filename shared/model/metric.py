"""A model's evaluation metric: its name, direction and format."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Final, Self

_HOLDOUT: Final = "holdout_"
UNCONFIRMED: Final = "holdout_unconfirmed"
"""Name of a number that is 1 beside a held-out score which one device may have made up, and else missing."""


class Metric(StrEnum):
    """A mean over the examples. Its value is its name wherever numbers have names, such as a version's metrics."""

    ACCURACY = "accuracy"
    """Part of the classes that are right, 0 to 1; higher is better."""
    ERROR = "error"
    """Mean absolute difference between output and target, in the target's unit; lower is better."""
    LOSS = "loss"
    """The loss that training lowers. It judges a model that has a custom loss or several outputs."""

    @classmethod
    def for_classes(cls, classes: int) -> Metric:
        """Return the metric of a model with this many classes, or with 0 classes for regression."""
        return cls.ACCURACY if classes else cls.ERROR

    @property
    def lower_is_better(self) -> bool:
        """Whether a better model has a lower value."""
        return self is not Metric.ACCURACY

    @property
    def of_holdout(self) -> str:
        """Its name where devices measured it on their held-out examples."""
        return f"{_HOLDOUT}{self}"


@dataclass(frozen=True, slots=True)
class Score:
    """The metric of one version, with its value.

    Attributes:
        metric: what was measured.
        value: the measured value.
        held_out: measured on the devices' held-out examples, not on the coordinator's validation set.
        confirmed: whether decisions may rest on it; see `UNCONFIRMED`.
    """

    metric: Metric
    value: float
    held_out: bool = False
    confirmed: bool = True

    @classmethod
    def of(cls, metrics: Mapping[str, object]) -> Self | None:
        """Find the score among named numbers; the validation set's comes first, and there may be none.

        Every model reports a loss, so that is the score only if there is no other.
        """
        for kinds in ((Metric.ACCURACY, Metric.ERROR), (Metric.LOSS,)):
            for held_out, metric in itertools.product((False, True), kinds):
                value = metrics.get(metric.of_holdout if held_out else metric)
                if isinstance(value, float | int):
                    return cls(metric, float(value), held_out, not (held_out and metrics.get(UNCONFIRMED)))
        return None

    @classmethod
    def series(cls, rows: Iterable[Mapping[str, object]]) -> list[Self | None]:
        """Return each row's score where it can be compared with the others, else None.

        These are the scores in the last metric: on the validation set if any row has one, else on held-out examples.
        """
        scores = [cls.of(row) for row in rows]
        metric = next((each.metric for each in reversed(scores) if each), None)
        held_out = all(each.held_out for each in scores if each and each.metric is metric)
        return [each if each and (each.metric, each.held_out) == (metric, held_out) else None for each in scores]

    def reaches(self, target: float) -> bool:
        """Return whether it is confirmed and at least as good as a target; a target of 0 is none."""
        if not target or not self.confirmed:
            return False
        return self.value <= target if self.metric.lower_is_better else self.value >= target

    def __str__(self) -> str:
        return f"{self.value:.4f}" if self.metric is Metric.ACCURACY else f"{self.value:.4g}"


def worse_by(before: float, after: float, metric: Metric) -> float:
    """Return how much worse a mean became: in points of accuracy, or relative to the error or loss before."""
    if metric.lower_is_better:
        return (after - before) / max(abs(before), 1e-9)
    return before - after
