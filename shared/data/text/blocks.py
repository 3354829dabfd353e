"""Parse a block of CSV lines with `numpy.loadtxt`, if each is a row whose numeric cells are plain numbers.

The result is what the rules for single rows would give. A block that needs any of those rules is left to them.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Any, Final

import numpy as np

from fleetfed.shared.data.text.table import MAX_CELL_CHARS
from fleetfed.shared.model.arrays import Array

_SWAPPED_MARKS: Final = str.maketrans(".,", ",.")


class BlockParser:
    """Parses the blocks of one table.

    Args:
        separator: the cell separator.
        width: the number of columns.
        numeric: the columns that hold numbers, in the order of the result.
        text: the column whose texts are needed, or None.
    """

    def __init__(self, separator: str, width: int, numeric: Sequence[int], text: int | None) -> None:
        self._separator = separator
        self._text = text
        self._order = np.searchsorted(np.unique(numeric), numeric)
        # With a field for every column, NumPy also checks each row's width. Unused cells are cut to one character.
        kinds = dict.fromkeys(range(width), "U1") | dict.fromkeys(numeric, "f4") | {text: "O"}
        runs = [(kind, len(list(run))) for kind, run in itertools.groupby(map(kinds.get, range(width)))]
        fields: list[Any] = [(f"{kind}{index}", kind, (size,)) for index, (kind, size) in enumerate(runs)]
        self._dtype = np.dtype(fields)
        self._fields = {kind: [name for name, other, _ in fields if other == kind] for kind in ("f4", "O")}

    def parse(self, block: str, decimal: str) -> tuple[Array, list[str]]:
        """Return the finite numbers of whole lines as float32, and the texts. Raise `ValueError` for other lines."""
        lines = (block if decimal == "." else block.translate(_SWAPPED_MARKS)).split("\n")
        # If the last line leaves a quote open, this further row goes missing.
        lines[-1] = lines[0]
        if self._has_spacing_rules(block) or (max(map(len, lines)) > MAX_CELL_CHARS and self._has_long_cell(lines)):
            raise ValueError("a line needs the rules for single rows")
        if not lines[0].strip():
            raise ValueError("a line is blank")
        rows = np.loadtxt(lines, self._dtype, comments=None, delimiter=self._separator, quotechar='"', ndmin=1)
        values = np.hstack([rows[name][:-1] for name in self._fields["f4"]]).take(self._order, axis=1)
        if len(rows) != len(lines) or not np.isfinite(values).all():
            raise ValueError("not every line is a row of finite numbers")
        texts: list[str] = [] if self._text is None else rows[self._fields["O"][0]][:-1, 0].tolist()
        if decimal != ".":
            restored = {text: text.translate(_SWAPPED_MARKS) for text in set(texts)}
            texts = list(map(restored.__getitem__, texts))
        return values, texts

    def _has_spacing_rules(self, block: str) -> bool:
        """Return whether a space may precede a quote. Between spaces, # begins a comment, and no cell is empty."""
        if self._separator == " ":
            return block.startswith(" ") or any(sign in block for sign in ("#", "  ", " \n", "\n "))
        return '"' in block and ' "' in block

    def _has_long_cell(self, lines: list[str]) -> bool:
        return any('"' in line or max(map(len, line.split(self._separator))) > MAX_CELL_CHARS for line in lines)
