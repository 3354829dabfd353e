"""Write the measured rows of a table as Markdown and as a plot."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import numpy as np
from matplotlib.figure import Figure

from fleetfed.sdk.comparison.baselines import ALONE_LABEL
from fleetfed.sdk.simulation.papers.measure import RowResult
from fleetfed.sdk.simulation.papers.tables import PublishedResult, Table
from fleetfed.shared.system.output import format_size

_TRAFFIC_COLUMN: Final = "per device and round"
_AVERAGED_FINAL_ROUNDS: Final = 3
"""The table also shows the mean of the last rounds, because the scores of single versions fluctuate."""


def markdown(table: Table, rows: Mapping[str, RowResult]) -> str:
    """Return the table with its title."""
    cells = {name: _cells(table, row) for name, row in rows.items()}
    if table.published:
        cells["The paper"] = _published_cells(table.published)
    columns = list(next(iter(cells.values())))
    lines = [["", *columns], ["---"] * (len(columns) + 1)]
    lines += [[name, *(row_cells.get(column, "") for column in columns)] for name, row_cells in cells.items()]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    body = "\n".join(f"| {' | '.join(map(str.ljust, line, widths))} |" for line in lines)
    return f"{table.title} ({table.model})\n\n{body}\n"


def _cells(table: Table, row: RowResult) -> dict[str, str]:
    cells = {"accuracy": f"{100 * row.accuracy[-1]:.1f} %"}
    if len(row.accuracy) > 1 or row.bytes_up:
        cells[f"mean of last {_AVERAGED_FINAL_ROUNDS}"] = (
            f"{100 * np.mean(row.accuracy[-_AVERAGED_FINAL_ROUNDS:]):.1f} %"
        )
        cells["rounds"] = str(len(row.accuracy))
    if table.published:
        target = table.published.accuracy
        reached = [number for number, score in enumerate(row.accuracy, start=1) if score >= target]
        cells[f"{100 * target:g} % in round"] = str(reached[0]) if reached else "MISSED"
    cells["examples trained"] = f"{sum(row.examples):,}"
    if row.bytes_up:
        updates = sum(row.rounds_of.values())
        up = format_size(sum(row.bytes_up) / updates)
        down = format_size(sum(row.bytes_down) / updates)
        cells[_TRAFFIC_COLUMN] = f"{up} up, {down} down"
    return cells


def _published_cells(published: PublishedResult) -> dict[str, str]:
    cells = {"accuracy": f"{100 * published.accuracy:g} %", "rounds": str(published.rounds)}
    if published.device_bytes:
        cells[_TRAFFIC_COLUMN] = format_size(published.device_bytes)
    return cells


def plot(table: Table, rows: Mapping[str, RowResult], path: Path) -> None:
    """Plot accuracy by round, and in a second panel by traffic."""
    figure = Figure(figsize=(10, 4), layout="constrained")
    panels: Any = figure.subplots(1, 2, sharey=True)
    by_round, by_cost = panels
    for number, (name, row) in enumerate(rows.items()):
        percent = 100 * np.array(row.accuracy)
        color = f"C{number}"
        if name == ALONE_LABEL:
            by_round.axhline(percent[0], color=color, linestyle="--", label=f"{name}, at the end")
        else:
            by_round.plot(np.arange(1, len(percent) + 1), percent, color=color, label=name)
        if row.bytes_up:
            cost = np.add(row.bytes_up, row.bytes_down) / 1e6
            by_cost.plot(np.cumsum(cost), percent, color=color, marker=".")
        else:
            by_cost.axhline(percent[-1], color=color, linestyle="--")
    if table.published:
        by_round.plot(table.published.rounds, 100 * table.published.accuracy, "k*", label="The paper")
    by_round.set(xlabel="round", ylabel="test accuracy in %")
    by_round.xaxis.get_major_locator().set_params(integer=True)
    by_round.legend()
    by_cost.set(xlabel="MB of updates and patches")
    figure.suptitle(table.title)
    figure.savefig(path, dpi=90)
