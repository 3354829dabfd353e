"""Write the measured rows of a table as Markdown and as a plot."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import numpy as np
from matplotlib.figure import Figure

from fleetfed.sdk.comparison.baselines import ALONE
from fleetfed.sdk.simulation.papers.measure import Measured
from fleetfed.sdk.simulation.papers.tables import Table
from fleetfed.shared.system.output import format_size

_LAST: Final = 3
"""Rounds whose mean is the accuracy of a row, since single versions swing."""


def markdown(table: Table, rows: Mapping[str, Measured]) -> str:
    """Return the table with its title."""
    cells = {name: _cells(table, row) for name, row in rows.items()}
    columns = list(next(iter(cells.values())))
    lines = [["", *columns], ["---"] * (len(columns) + 1)]
    lines += [[name, *(own.get(column, "") for column in columns)] for name, own in cells.items()]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    body = "\n".join(f"| {' | '.join(map(str.ljust, line, widths))} |" for line in lines)
    return f"{table.title} ({table.model})\n\n{body}\n"


def _cells(table: Table, row: Measured) -> dict[str, str]:
    cells = {f"accuracy, last {_LAST} rounds": f"{100 * np.mean(row.accuracy[-_LAST:]):.1f} %"}
    if len(row.accuracy) > 1 or row.bytes_up:
        cells |= {"best": f"{100 * max(row.accuracy):.1f} %", "rounds": str(len(row.accuracy))}
        for mark in table.marks:
            first = next((number for number, score in enumerate(row.accuracy, start=1) if score >= mark), None)
            cells[f"{100 * mark:g} % in round"] = str(first or "none")
            if first and row.bytes_up:
                up, down = (format_size(sum(each[:first])) for each in (row.bytes_up, row.bytes_down))
                cells[f"{100 * mark:g} % in round"] += f" ({up} up, {down} down)"
    cells["examples trained"] = f"{sum(row.examples):,}"
    if row.bytes_up:
        updates = sum(row.rounds_of.values())
        cells |= {
            "up": format_size(sum(row.bytes_up)),
            "down": format_size(sum(row.bytes_down)),
            "one update": format_size(sum(row.bytes_up) / updates),
        }
    if row.fleet_seconds:
        cells["fleet's time"] = f"{sum(row.fleet_seconds):.0f} s"
    return cells


def plot(table: Table, rows: Mapping[str, Measured], path: Path) -> None:
    """Plot accuracy by round, and in a second panel by the fleet's time or else by traffic."""
    figure = Figure(figsize=(10, 4), layout="constrained")
    panels: Any = figure.subplots(1, 2, sharey=True)
    by_round, by_cost = panels
    for number, (name, row) in enumerate(rows.items()):
        percent, color = 100 * np.array(row.accuracy), f"C{number}"
        if name == ALONE:
            by_round.axhline(percent[0], color=color, linestyle="--", label=f"{name}, at the end")
        else:
            by_round.plot(np.arange(1, len(percent) + 1), percent, color=color, label=name)
        if row.bytes_up:
            cost = row.fleet_seconds or np.add(row.bytes_up, row.bytes_down) / 1e6
            by_cost.plot(np.cumsum(cost), percent, color=color, marker=".")
        else:
            by_cost.axhline(percent[-1], color=color, linestyle="--")
    by_round.set(xlabel="round", ylabel="test accuracy in %")
    by_round.xaxis.get_major_locator().set_params(integer=True)
    by_round.legend()
    by_cost.set(xlabel="the fleet's time in seconds" if table.speeds else "MB of updates and patches")
    figure.suptitle(table.title)
    figure.savefig(path, dpi=90)
