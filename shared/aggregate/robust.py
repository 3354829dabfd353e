"""Robust aggregation: the trimmed mean, the median and the norm check. Pure.

Each party applies them to what it can see. A gateway sees the updates of a plain round (`robust_sum`). The coordinator
sees the sum of each of its child gateways (`RobustMean`). The simulator calls both.

The trimmed mean leaves out the largest and the smallest values of each coordinate, and averages the rest. The median is
the largest possible trim (Yin et al. 2018, "Byzantine-Robust Distributed Learning"). Values are added in sorted order,
so the order of the inputs cannot change the result, even by rounding.
"""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.aggregate.accumulator import PartialSum
from fleetfed.shared.aggregate.quantize import Grid, mean_delta
from fleetfed.shared.wire.messages import Robust

Matrix = NDArray[np.signedinteger[Any]]
Vector = NDArray[np.float64]

MIN_ROBUST_INPUTS: Final = 3
"""Two inputs are too few: if they disagree, either may be the honest one."""
UPDATE_OUTLIER_NORM_TO_MEDIAN_RATIO: Final = 5.0
"""The multiple of its site's median norm above which an update is an outlier."""
SUM_OUTLIER_NORM_TO_MEDIAN_RATIO: Final = 3.0
"""The multiple of the fleet's median norm above which a site's sum raises a warning."""
_MAX_SORT_CELLS: Final = 1 << 22
"""A matrix is sorted in blocks of at most this size, which is 32 MB as float64."""


@dataclass(frozen=True, slots=True, eq=False)
class RobustMean:
    """A rule with the checked sums that it combines. All sums count equally, because weights cannot be verified."""

    rule: Robust
    sums: tuple[PartialSum, ...]

    def mean(self, grid: Grid) -> Vector:
        """Return the fleet's delta on the plan's grid, float64 of shape (dimension,)."""
        means = [mean_delta(partial_sum.values(), grid, weight=partial_sum.meta().weight) for partial_sum in self.sums]
        total, kept_count = _trimmed_sum(means, self.rule, np.float64)
        return np.asarray(total / kept_count)


def robust_sum(updates: Matrix, rule: Robust) -> NDArray[np.int64]:
    """Return the rule's mean times the number of updates, rounded half up, of shape (dimension,).

    Scaled like this, the result can be added to other sites' sums as if it were an ordinary sum.

    Args:
        updates: Integers of shape (updates, dimension). It may be a memory map.
        rule: The plan's rule.
    """
    total, kept_count = _trimmed_sum(updates, rule, np.int64)
    return np.asarray((2 * len(updates) * total + kept_count) // (2 * kept_count))


def ratios_to_median(norms: Mapping[str, float], among: Sequence[str] = ()) -> dict[str, float]:
    """Return each norm as a multiple of the median, which is that of the names in ``among`` if there are any.

    With the lower median, an outlier shows even among two norms.
    """
    median = max(statistics.median_low(norms[name] for name in among or norms), 1e-12)
    return {name: norm / median for name, norm in norms.items()}


def _trimmed_sum(
    rows: Matrix | Sequence[Vector], rule: Robust, dtype: type[np.number[Any]]
) -> tuple[NDArray[Any], int]:
    """Return the sum of the values that the rule keeps in each column, and how many it keeps."""
    count = len(rows)
    max_trim = (count - 1) // 2
    trim = {Robust.NONE: 0, Robust.TRIMMED_MEAN: min(max(count // 5, 1), max_trim), Robust.MEDIAN: max_trim}[rule]
    total = np.zeros(len(rows[0]), dtype)
    width = max(_MAX_SORT_CELLS // count, 1)
    for start in range(0, len(total), width):
        columns = slice(start, start + width)
        for row in np.sort([vector[columns] for vector in rows], axis=0)[trim : count - trim]:
            total[columns] += row
    return total, count - 2 * trim
