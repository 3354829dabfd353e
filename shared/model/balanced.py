"""The balanced accuracy of any classifier: a mean of recalls, in which a rare answer counts as much as a frequent one.

Targets are tallied by *side* and class, in arrays of shape (..., sides, classes). One label per example, or per cell,
has one side. Several labels have two: each label's zeros, and its ones. The balanced accuracy is the mean recall over
the classes that occur on a side, averaged over the sides that occur.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.model.card import Task
from fleetfed.shared.model.scores import OutputComparison, answers_of

Numbers = NDArray[np.float64]


class Tally(NamedTuple):
    """The numbers of targets that a model got ``right``, and of all ``targets``. At least one target is needed."""

    right: Numbers
    targets: Numbers

    @property
    def weights(self) -> Numbers:
        """What one right answer adds to the balanced accuracy."""
        occurs = self.targets > 0
        groups = occurs.sum(axis=1, keepdims=True) * occurs.any(axis=1).sum()
        weights: Numbers = np.divide(1.0, self.targets * groups, out=np.zeros(occurs.shape), where=occurs)
        return weights

    @property
    def balanced_accuracy(self) -> float:
        """The score, from 0 to 1. Noisy counts can have more right answers than targets."""
        return min(float((np.minimum(self.right, self.targets) * self.weights).sum()), 1.0)

    @property
    def baseline(self) -> float:
        """The balanced accuracy of always giving the same class, or of never giving a label."""
        occurs = self.targets > 0
        return 1 / int((occurs if len(occurs) == 1 else occurs.any(axis=1)).sum())


def tally_targets(comparison: OutputComparison) -> Tally:
    """Tally a classifier's answers on a batch. Padding and ignored labels do not count."""
    output, predicted, target, counted = comparison
    answers, truth = answers_of(output, predicted)[counted], target[counted]
    sides = 1
    if output.task is Task.MULTI_LABEL:
        sides, truth = 2, truth > 0.5
        groups = truth * output.classes + np.arange(output.classes)
    else:
        groups = truth.astype(np.intp)
    right, targets = (
        np.bincount(each.ravel(), minlength=sides * output.classes).reshape(sides, -1).astype(np.float64)
        for each in (groups[answers == truth], groups)
    )
    return Tally(right, targets)


def total_of(tallies: list[Tally]) -> Tally:
    """Add the tallies of one or more batches."""
    return Tally(*np.sum(tallies, axis=0))
