"""Round a tensor to integers so that the rounding errors of each unit cancel.

A layer's inputs are mostly positive, so the sum of a unit's errors shifts its output. Rounding to the nearest integer
can make that sum large, because many small steps in the same direction all round to zero. Here, the values with the
largest remainders round up, until the rounded sum matches the exact sum.

Source: Guo et al. 2022, "SQuant: On-the-Fly Data-Free Quantization via Diagonal Hessian Approximation".

>>> round_balanced(np.array([0.4, 0.3, 0.2, 1.1]))
array([1., 0., 0., 1.])
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float64]


def round_balanced(values: Floats) -> Floats:
    """Return each value rounded up or down, in the same shape.

    For a kernel of shape (..., inputs, units), each unit's errors add up to at most 0.5. In a convolution, a unit's
    errors for one input channel add up to at most 1. A vector counts as one unit. If the units are on the first axis,
    as in PyTorch, most of their errors cancel.
    """
    low = np.floor(values)
    remainders = values - low
    by_first = remainders.reshape(len(values), -1).T if values.ndim > 1 else remainders[:, None]
    up = _mark_largest(by_first, np.rint(by_first.sum(axis=0))).T.reshape(values.shape)
    if values.ndim > 1:
        priority = remainders + up
        sums = remainders.reshape(-1, *values.shape[-2:]).sum(axis=0)
        if values.ndim == 2:
            up = _mark_largest(priority, np.rint(sums.sum(axis=0)))
        else:
            floored_sums = np.floor(sums)
            counts = floored_sums + _mark_largest(sums - floored_sums, np.rint((sums - floored_sums).sum(axis=0)))
            up = _mark_largest(priority.reshape(-1, counts.size), counts.ravel()).reshape(values.shape)
    return low + up


def _mark_largest(scores: Floats, counts: Floats) -> NDArray[np.bool_]:
    """Mark the ``counts[j]`` largest scores of each column ``j``. Scores are within 0..2, of shape (rows, columns)."""
    rows = len(scores)
    # No two keys of a column are equal, so a threshold selects an exact number.
    keys = (scores.T * 2**24).astype(np.int64, order="C") * rows + np.arange(rows)
    unmarked_counts = rows - counts.astype(np.intp)[:, None]
    threshold = np.take_along_axis(np.sort(keys), np.minimum(unmarked_counts, rows - 1), axis=1)
    return np.asarray((keys >= threshold) & (unmarked_counts < rows)).T
