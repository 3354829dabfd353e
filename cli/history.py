"""The table of recent rounds for `fleetfed round status` and `fleetfed round list`."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from fleetfed.cli import output
from fleetfed.shared.control.replies import RoundRow
from fleetfed.shared.system.output import format_size
from fleetfed.shared.wire.metric import Metric

OPTIONAL_COLUMNS: Final = ("mode", "patch", "lost", "up", "seconds", "step factor", "optimizer")
"""The columns that are dropped on a narrow terminal, least important first."""


def round_rows(rounds: Sequence[RoundRow]) -> tuple[Sequence[str], Iterable[Sequence[object]]]:
    """Return columns and cells of the last rounds."""
    metric = output.metric(row.scores for row in reversed(rounds))
    columns = ["round>", "outcome", "mode", "version>", f"{metric}>", "devices>", "lost>", "up>", "patch>", "seconds>"]
    cells = [list(_cells(row, metric)) for row in rounds]
    if len({row.server_optimizer for row in rounds if row.server_optimizer}) > 1:
        columns.append("optimizer")
        for row, row_cells in zip(rounds, cells, strict=True):
            row_cells.append(row.server_optimizer or "-")
    if any(row.step_factor not in (None, 1) for row in rounds):
        columns.append("step factor>")
        for row, row_cells in zip(rounds, cells, strict=True):
            row_cells.append("-" if row.step_factor is None else f"{row.step_factor:.3g}")
    if any(row.drift for row in rounds):
        columns += ["label drift>", "input drift>"]
        for row, row_cells in zip(rounds, cells, strict=True):
            row_cells += _drift(row)
    return columns, cells


def _drift(row: RoundRow) -> tuple[str, str]:
    return ("-", "-") if row.drift is None else (f"{row.drift.labels:.2f}", f"{row.drift.inputs:.2f}")


def _cells(row: RoundRow, metric: Metric) -> Sequence[object]:
    return (
        row.round,
        row.outcome,
        row.mode,
        row.version or "-",
        output.score(row.scores, metric),
        f"{row.contributors} of {max(row.contributors, row.expected)}",
        _lost_cell(row),
        format_size(row.update_bytes) if row.update_bytes else "-",
        format_size(row.patch_bytes) if row.patch_bytes else "-",
        f"{row.seconds:.2f}",
    )


def _lost_cell(row: RoundRow) -> str:
    """Return how many committed updates are missing from the new version."""
    lost = (row.committed or 0) - row.contributors
    return str(lost) if lost > 0 else "-"
