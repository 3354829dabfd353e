"""Detect outliers among a site's updates in a plain round. No I/O.

An update is a row of integers on the plan's grid. Everything is computed exactly (products and sums of integers stay
below 2**53) or elementwise in float64, in blocks of columns. So a matrix on disk needs little memory, and a gateway
that restarts gets the same result.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.aggregate.lanes import Values
from fleetfed.shared.aggregate.robust import Matrix, column_blocks
from fleetfed.shared.wire.defense import Defense, Rule

_MAD_TO_SIGMA: Final = 0.6745

Floats = NDArray[np.float64]


@dataclass(frozen=True, slots=True, kw_only=True)
class Outlier:
    """A row that is left out.

    Attributes:
        row: its index.
        why: the criterion: ``norm``, ``direction`` or ``krum``.
        score: how far out it is; for ``krum`` its sum of distances over the median one.
    """

    row: int
    why: str
    score: float


def norm(values: Values) -> float:
    """Return the L2 norm of an update, in levels."""
    wide = values.astype(np.float64)
    return float(np.sqrt(np.dot(wide, wide)))


def outliers(matrix: Matrix, defense: Defense) -> tuple[Outlier, ...]:
    """Return the rows that the plan's defense leaves out, by row; always less than half of them.

    Args:
        matrix: integers, shape (updates, dimension); may be a memory map.
        defense: the plan's robust aggregation settings.
    """
    count = len(matrix)
    if count < defense.minimum or (not defense.outlier_score and defense.rule is not Rule.KRUM):
        return ()
    gram = _gram(matrix)
    # The rows arrive in a random order, which must decide neither a tie nor the rounding of a sum.
    order = np.lexsort((gram.sum(axis=1), -np.diag(gram)))
    gram = gram[np.ix_(order, order)]
    found = _scored(gram, defense.outlier_score) if defense.outlier_score else {}
    if defense.rule is Rule.KRUM:
        left = [row for row in range(count) if row not in found]
        found |= _krum(gram, left, byzantine=int(defense.byzantine_fraction * count) - len(found))
    # If half of the devices are outliers, either half may be honest, so only the farthest are left out.
    most = (count - 1) // 2
    oddest = sorted(found.values(), key=lambda each: (-each.score, each.row))[:most]
    return tuple(sorted((replace(each, row=int(order[each.row])) for each in oddest), key=lambda each: each.row))


def _gram(matrix: Matrix) -> Floats:
    """Return the exact inner products of all rows, shape (updates, updates)."""
    gram = np.zeros((len(matrix), len(matrix)))
    for columns in column_blocks(*matrix.shape):
        part = matrix[:, columns].astype(np.float64)
        gram += part @ part.T
    return gram


def _scored(gram: Floats, limit: float) -> dict[int, Outlier]:
    norms = np.sqrt(np.diag(gram))
    safe = np.where(norms > 0, norms, 1.0)
    # Updates are normalized, so that a large one cannot skew the mean direction, and each is compared with the mean of
    # the others.
    cosines = gram / np.outer(safe, safe)
    own = np.diag(cosines)
    length = np.sqrt(np.maximum(cosines.sum() - 2 * cosines.sum(axis=1) + own, 1e-30))
    direction = (cosines.sum(axis=1) - own) / length
    found: dict[int, Outlier] = {}
    for why, scores in (("norm", _robust(norms)), ("direction", _robust(-direction))):
        for row in np.flatnonzero(scores > limit):
            score = float(scores[row])
            if row not in found or found[int(row)].score < score:
                found[int(row)] = Outlier(row=int(row), why=why, score=score)
    return found


def _robust(values: Floats) -> Floats:
    """Return how far above the median each value is, in robust standard deviations (MAD)."""
    middle = np.median(values)
    deviation = np.median(np.abs(values - middle))
    # If most values are equal, any other would be infinitely far out, so the scale is at least a thousandth of the
    # median.
    scale = max(float(deviation), 1e-3 * abs(float(middle)), 1e-12)
    return np.asarray(_MAD_TO_SIGMA * (values - middle) / scale)


def _krum(gram: Floats, rows: list[int], *, byzantine: int) -> dict[int, Outlier]:
    """Return the ``byzantine`` rows that are farthest from their nearest neighbors."""
    count = len(rows)
    if byzantine < 1 or count < 2 * byzantine + 3:
        return {}
    part = gram[np.ix_(rows, rows)]
    squares = np.diag(part)
    distances = np.maximum(squares[:, None] + squares[None, :] - 2 * part, 0)
    near = np.sort(distances, axis=1)[:, 1 : count - byzantine - 1]
    scores = near.sum(axis=1)
    middle = max(float(np.median(scores)), 1e-12)
    worst = sorted(range(count), key=lambda i: (-scores[i], rows[i]))[:byzantine]
    return {rows[i]: Outlier(row=rows[i], why="krum", score=float(scores[i]) / middle) for i in worst}
