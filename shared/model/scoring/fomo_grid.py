"""The grid of a FOMO, whose cells each have a class. `boxes` describes a box. Pure."""

from __future__ import annotations

import itertools
from collections.abc import Iterator

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view
from numpy.typing import NDArray

from fleetfed.shared.model.arrays import Array


def cell_boxes(grid: tuple[int, ...]) -> NDArray[np.float32]:
    """Return the box of each cell, row by row, in the shape (cells, 4)."""
    rows, columns = np.indices(grid).reshape(2, -1)
    cells = np.column_stack([columns + 0.5, rows + 0.5, np.ones((len(rows), 2))])
    return np.asarray(cells / np.tile(grid[::-1], 2), np.float32)


def merge_cells(scores: Array, threshold: float) -> Iterator[tuple[float, list[float]]]:
    """Yield the best score and the enclosing box of each group of touching cells that reach the threshold.

    Cells also touch at their corners, as in Edge Impulse's applications. ``scores`` has the shape (rows, columns).
    """
    remaining = set(map(tuple, np.argwhere(scores >= threshold).tolist()))
    while remaining:
        group = [min(remaining)]
        remaining.remove(group[0])
        for row, column in group:
            neighbors = remaining.intersection(
                itertools.product(range(row - 1, row + 2), range(column - 1, column + 2))
            )
            remaining -= neighbors
            group.extend(neighbors)
        cells = np.array(group)
        low = cells.min(axis=0) / scores.shape
        high = (cells.max(axis=0) + 1) / scores.shape
        yield float(scores[tuple(cells.T)].max()), [*((low + high) / 2)[::-1], *(high - low)[::-1]]


def find_peaks(scores: Array) -> NDArray[np.bool_]:
    """Return whether no neighbor of each cell has a higher score."""
    windows = sliding_window_view(np.pad(scores, 1), (3, 3))
    return np.asarray(scores >= windows.max(axis=(2, 3)))
