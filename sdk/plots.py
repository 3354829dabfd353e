"""Draw the metrics of a `Run` with Matplotlib."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.system import extras

_MAX_CLASSES_TO_SHOW_CELL_NUMBERS: Final = 16
"""With more classes, the cells of a confusion matrix have no room for their numbers."""


def new_figure() -> Any:
    """Return a new figure.

    Raises:
        ConfigError: Matplotlib is not installed.
    """
    extras.require("notebook", "matplotlib", purpose="plotting")
    from matplotlib import pyplot

    return pyplot.figure(layout="constrained")


def new_axes() -> Any:
    """Return the axes of a `new_figure`."""
    return new_figure().subplots()


def draw_matrix(axes: Any, matrix: NDArray[Any], names: Sequence[str]) -> None:
    """Draw a confusion matrix. The color is a cell's share of its row, so that rare classes stand out too."""
    shares = matrix / np.maximum(matrix.sum(axis=1, keepdims=True), 1e-12)
    axes.imshow(shares, cmap="Blues", vmin=0, vmax=1)
    axes.set(xlabel="predicted class", ylabel="true class")
    axes.set_xticks(range(len(names)), names, rotation=45, ha="right")
    axes.set_yticks(range(len(names)), names)
    if len(names) <= _MAX_CLASSES_TO_SHOW_CELL_NUMBERS:
        for (row, column), value in np.ndenumerate(matrix):
            text = f"{value:.2f}" if isinstance(value, float) else str(value)
            color = "white" if shares[row, column] > 0.5 else "black"
            axes.text(column, row, text, ha="center", va="center", color=color, fontsize="small")


def draw_bars(axes: Any, rows: Mapping[str, Mapping[str, float | None]]) -> None:
    """Draw a group of bars for each row, with one bar for each of its metrics."""
    metrics = [name for name in next(iter(rows.values())) if name != "support"]
    positions = np.arange(len(rows))
    width = 0.8 / len(metrics)
    for index, metric in enumerate(metrics):
        heights = np.array([row[metric] for row in rows.values()], dtype=np.float64)
        axes.bar(positions - 0.4 + (index + 0.5) * width, heights, width, label=metric)
    axes.set_xticks(positions, list(rows), rotation=45, ha="right")
    axes.set_ylim(0, 1)
    axes.legend(loc="lower center", bbox_to_anchor=(0.5, 1), ncols=len(metrics), frameon=False)
