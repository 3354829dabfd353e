"""Robust aggregation rules: with more honest inputs than poisoned ones, the result stays among the honest inputs.

A gateway applies a rule to the updates of a plain round (`combine`). The coordinator applies one to the buckets of a
secure round (`RobustRule`). The simulator calls both.

- The reweighted mean is the plain mean, except that inputs far from the coordinate-wise median count less. It is a
  one-step reweighted estimator (Lopuhaä and Rousseeuw 1991, "Breakdown Points of Affine Equivariant Estimators of
  Multivariate Location and Covariance Matrices"). The bound on an input's pull is that of centered clipping
  (Karimireddy et al. 2021, "Learning from History for Byzantine Robust Optimization").
- The trimmed mean leaves out the largest and the smallest values of each coordinate, and averages the rest. The median
  is the largest possible trim (Yin et al. 2018, "Byzantine-Robust Distributed Learning").
- The geometric median is the point with the least sum of distances to all inputs. It is found by Weiszfeld's iteration
  (Pillutla et al. 2022, "Robust Aggregation for Federated Learning").

Only the reweighted mean uses claimed weights, and it bounds their influence. Sums have a fixed order or are integers,
so the same inputs give the same bits. No I/O.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.aggregate.accumulator import PartialSum
from fleetfed.shared.aggregate.lanes import Values
from fleetfed.shared.aggregate.quantize import Grid, mean_delta
from fleetfed.shared.wire.defense import Defense, Rule

Matrix = NDArray[np.signedinteger[Any]]
Vector = NDArray[np.float64]

_BLOCK: Final = 1 << 22
"""Most cells of a matrix that are processed at a time: 32 MB as float64."""
_NEAR: Final = 1e-9
"""Smallest distance that is used, as a fraction of the median distance. It keeps the weight of an input finite if the
median coincides with it. A fraction of the largest distance would be as large as an attacker wants."""
_OUTLIER: Final = 2
"""An outlier pulls more than this many times as hard as the median bucket. Honest buckets rarely do."""
_FULL_SHARE: Final = 1 << 16
"""Shares are integers, so the order of the buckets does not matter. A power of two cancels without rounding."""


class Robust(StrEnum):
    """The rules that combine the means of buckets."""

    NONE = "none"
    """The plain mean of all devices."""
    REWEIGHTED_MEAN = "reweighted_mean"
    TRIMMED_MEAN = "trimmed_mean"
    GEOMETRIC_MEDIAN = "geometric_median"


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class RobustRule:
    """The rule of a secure round, with each bucket's checked sum in ``parts``."""

    rule: Robust
    parts: tuple[PartialSum, ...]

    def mean(self, grid: Grid) -> Vector:
        """Return the fleet's mean delta, float64 of shape (dimension,); it needs as much memory per bucket.

        Args:
            grid: The quantization grid of the plan.
        """
        if self.rule is Robust.REWEIGHTED_MEAN:
            return reweighted_mean([part.values() for part in self.parts], [p.meta().weight for p in self.parts], grid)
        means = [mean_delta(part.values(), grid, weight=part.meta().weight) for part in self.parts]
        return trimmed_mean(means) if self.rule is Robust.TRIMMED_MEAN else geometric_median(means)


def combine(matrix: Matrix, defense: Defense) -> NDArray[np.int64] | None:
    """Combine updates by the plan's rule into int64 of shape (dimension,); None if the rule is the plain sum.

    The rule's mean is multiplied by the number of updates and rounded half up. It then adds to the sums of other sites
    like a sum of that many updates.

    Args:
        matrix: integers, shape (updates, dimension); may be a memory map.
        defense: the plan's robust aggregation settings.
    """
    count = len(matrix)
    if defense.rule not in (Rule.TRIMMED_MEAN, Rule.MEDIAN) or count < defense.minimum:
        return None
    cut = (count - 1) // 2 if defense.rule is Rule.MEDIAN else int(defense.byzantine_fraction * count)
    kept = count - 2 * cut
    total: NDArray[np.int64] = _trimmed_sum(matrix, cut, np.int64)
    return (2 * count * total + kept) // (2 * kept)


def reweighted_mean(sums: Sequence[Values], weights: Sequence[int], grid: Grid) -> Vector:
    """Return the mean delta of buckets with less weight on outliers. Without outliers, it equals `mean_delta` exactly.

    A bucket's pull is its weight times its distance from the coordinate-wise median. Distances are in quantization
    levels, so a tensor with large values cannot hide a change to the others. A bucket that pulls k times as hard as the
    limit keeps 1 / k² of its weight. Its pull thus falls to 1 / k of the limit, where clipping would leave all of it.

    Args:
        sums: The summed values of each bucket, of shape (dimension,).
        weights: The summed weights of each bucket.
        grid: The quantization grid of the plan.
    """
    means = [values.astype(np.float64) / weight for values, weight in zip(sums, weights, strict=True)]
    center = trimmed_mean(means, trim=0.5)
    pulls = [weight * _distance(mean, center) for mean, weight in zip(means, weights, strict=True)]
    limit = _OUTLIER * statistics.median(pulls)
    total, total_weight = np.zeros(grid.dimension, np.int64), 0
    for values, weight, pull in zip(sums, weights, pulls, strict=True):
        share = int(_FULL_SHARE * (limit / pull) * (limit / pull)) if pull > limit else _FULL_SHARE
        total += share * values.astype(np.int64)
        total_weight += share * weight
    return mean_delta(total, grid, weight=total_weight)


def trimmed_mean(vectors: Sequence[Vector], *, trim: float = 0.2) -> Vector:
    """Average each coordinate without the fraction ``trim`` of its values at either end.

    Of three or more values, at least one is left out at either end. At least one value stays.
    """
    count = len(vectors)
    cut = min(max(int(trim * count), 1), (count - 1) // 2)
    total: Vector = _trimmed_sum(vectors, cut, np.float64)
    return total / (count - 2 * cut)


def geometric_median(vectors: Sequence[Vector], *, iterations: int = 50) -> Vector:
    """Return the geometric median after a number of Weiszfeld's iterations."""
    # A trim of one half leaves the median of each coordinate.
    point = trimmed_mean(vectors, trim=0.5)
    for _ in range(iterations):
        distances = [_distance(vector, point) for vector in vectors]
        nearest = _NEAR * sorted(distances)[len(distances) // 2]
        if not nearest:
            break
        weights = [1 / max(distance, nearest) for distance in distances]
        total = sum(weights)
        point = np.zeros_like(point)
        for vector, weight in zip(vectors, weights, strict=True):
            point += vector * (weight / total)
    return point


def column_blocks(rows: int, columns: int) -> Iterator[slice]:
    """Split the columns of a matrix into blocks that fit in memory."""
    width = max(_BLOCK // max(rows, 1), 1)
    return (slice(start, start + width) for start in range(0, columns, width))


def _distance(vector: Vector, point: Vector) -> float:
    # This is not `dot`, whose order of additions depends on the library and the number of threads.
    return float(np.sqrt(np.square(vector - point).sum()))


def _trimmed_sum(rows: Matrix | Sequence[Vector], cut: int, dtype: type[np.number[Any]]) -> NDArray[Any]:
    """Sum each column without its ``cut`` smallest and ``cut`` largest values."""
    total = np.zeros(len(rows[0]), dtype)
    for columns in column_blocks(len(rows), len(total)):
        for row in np.sort([each[columns] for each in rows], axis=0)[cut : len(rows) - cut]:
            total[columns] += row
    return total
