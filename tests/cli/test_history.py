"""The table of the last rounds."""

from __future__ import annotations

import io
from typing import Any

import pytest
from fleetfed_testing.replies import reply
from rich.console import Console

from fleetfed.cli import output
from fleetfed.cli.history import OPTIONAL_COLUMNS, round_rows
from fleetfed.shared.control.replies import RoundRow

MADE: dict[str, Any] = {
    "round": 7,
    "outcome": "committed",
    "mode": "secure",
    "version": 8,
    "holdout_accuracy": 0.94123,
    "contributors": 2,
    "committed": 2,
    "expected": 2,
    "update_bytes": 148_000,
    "patch_bytes": 99_000,
    "seconds": 12.345,
}


@pytest.mark.parametrize("width", [60, 80, 100, 200])
def test_round_table_fits_the_terminal_without_truncating_numbers(width: int) -> None:
    console = Console(width=width, record=True, file=io.StringIO())
    console.print(output.grid(*round_rows([reply(RoundRow, **MADE)]), width=width, spare=OPTIONAL_COLUMNS))
    lines = console.export_text().splitlines()
    assert all(len(line) <= width for line in lines)
    assert "…" not in "".join(lines)
    assert "0.9412*" in lines[1]
    assert ("148.0 kB" in lines[1]) == (width >= 80)


def test_round_table_shows_the_step_factor_only_once_a_round_was_cooled() -> None:
    full, cooled = (reply(RoundRow, **MADE, step_factor=factor) for factor in (1.0, 2 / 3))
    assert "step factor>" not in round_rows([full])[0]
    columns, rows = round_rows([full, cooled, reply(RoundRow, **MADE | {"version": 0})])
    assert (columns[-1], [row[-1] for row in rows]) == ("step factor>", ["1", "0.667", "-"])
