"""The balanced accuracy of any classifier: a mean of recalls, in which a rare answer counts as much as a frequent one.

Targets are tallied by *side* and class, in arrays of shape (..., sides, classes). One label per example, or per cell,
has one side. Several labels have two: each label's zeros, and its ones. The balanced accuracy is the mean recall over
the classes that occur on a side, averaged over the sides that occur.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.card import ModelCard, Task
from fleetfed.shared.model.scoring.scores import OutputComparison, answers_of, compare_outputs
from fleetfed.shared.wire.metric import Metric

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
        """The balanced accuracy of ignoring the input. With several labels, each is given as often as by the model."""
        if len(self.targets) == 1:
            return 1 / int(np.count_nonzero(self.targets))
        times_predicted = self.right[1] + self.targets[0] - self.right[0]
        rates = (times_predicted / np.maximum(self.targets.sum(axis=0), 1e-9)).clip(0, 1)
        return Tally(self.targets * [1 - rates, rates], self.targets).balanced_accuracy

    def score(self, metric: Metric) -> float:
        """Return the balanced accuracy, or else the plain one."""
        is_balanced = metric is Metric.BALANCED_ACCURACY
        return self.balanced_accuracy if is_balanced else float(self.right.sum() / self.targets.sum())


def tally_batch(card: ModelCard, outputs: Array, x: Array, y: Array) -> Tally:
    """Tally the answers of a classifier's main output. The arguments are those of `compare_outputs`.

    Raises:
        ValueError: An output is not finite.
    """
    main = next(each for each in compare_outputs(card, outputs, x, y) if each.output is card.output)
    if not np.isfinite(main.predicted).all():
        raise ValueError("the model's output is not finite")
    return tally_targets(main)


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
