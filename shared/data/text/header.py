"""Find the header of a CSV table, which may follow comments, ``sep=;``, a title or a short preamble."""

from __future__ import annotations

import csv
import functools
import itertools
import re
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from fleetfed.shared.data.names import find_name
from fleetfed.shared.errors import ConfigError

_SEPARATORS: Final = ",;\t|"
_MAX_PREAMBLE_LINES: Final = 40
_SAMPLED_LINES: Final = 120
_SAMPLED_CHARS: Final = 1 << 18
_MIN_SAMPLED_LINES: Final = 4
_NUMBER_START_PATTERN: Final = re.compile(r"[+-]?\.?\d(?!.*[^\W\d]{4})")
"""Matches a number or a date, but not a name such as ``2nd pump``."""


class Header(NamedTuple):
    """A line that may name a table's columns.

    Attributes:
        line: its number.
        names: its cells, without surrounding whitespace.
        separator: the cell separator.
        is_comment: whether it begins with ``#``, as NumPy's header does.
        fits: whether most lines below it have as many cells.
        has_row_names: whether the line omits the first name, as R's `write.table` does. ``names`` has an empty one.
        ends_empty: whether most rows below it leave its last column empty.
        rows_above: the numbers of earlier lines that look like its rows.
        first_numbers: the number of the first line that is a row of numbers, or 0 if none is near the header.
    """

    line: int
    names: list[str]
    separator: str
    is_comment: bool
    fits: bool
    has_row_names: bool
    ends_empty: bool
    rows_above: tuple[int, ...] = ()
    first_numbers: int = 0

    @property
    def numbers(self) -> int:
        """How many cells begin like a number or a date."""
        return count_numbers(self.names)

    @property
    def named(self) -> int:
        """How many cells are not empty."""
        return sum(map(bool, self.names))

    @property
    def is_row(self) -> bool:
        """Whether it has the rows' form, and mostly numbers."""
        return self.fits and not self.is_comment and 2 * self.numbers > self.named


def count_numbers(cells: Iterable[str]) -> int:
    """Return how many cells begin like a number or a date."""
    return sum(bool(_NUMBER_START_PATTERN.match(cell)) for cell in cells)


def split_line(line: str, separator: str) -> list[str]:
    """Return the cells of one line; none if a cell is too long."""
    try:
        return next(csv.reader([line], delimiter=separator, skipinitialspace=True), [])
    except csv.Error:
        return []


def find_header(where: str, lines: Iterable[tuple[int, str]], key: str, *, needed: bool) -> Header:
    """Return the line, up to the first row of numbers, that is most like a header. It should have the column ``key``.

    Raises:
        ConfigError: there is no such line, or the rows agree with each other but not with it.
    """
    candidates = list(_candidates(_sample(lines)))

    def rank(header: Header) -> tuple[int, ...]:
        has_key = bool(find_name(key, header.names))
        fits = header.fits and (has_key or not header.is_row)
        is_line = has_key or not header.is_comment
        is_words = not header.numbers
        return is_line, needed and has_key, fits, has_key, not header.is_row, header.separator != " ", is_words

    best = max(candidates, key=lambda header: (*rank(header), 0 if header.numbers else header.named), default=None)
    if best is None or not rank(best)[0]:
        raise ConfigError(f"{where}: the file is empty; expected a header line with column names")
    if not best.names:
        raise ConfigError(f"{where}: line {best.line}: a name has over {csv.field_size_limit():,} characters; fix it")
    row = candidates[-1]
    differs = row.separator != best.separator or len(row.names) != len(best.names)
    if row.is_row and differs and not best.fits and best.separator != " ":
        raise ConfigError(
            f"{where}: the rows have {len(row.names)} values, separated by {row.separator!r}, but the header in line "
            f"{best.line} has {len(best.names)} names, separated by {best.separator!r}. Use one separator, and name "
            "every column (in R: row.names=FALSE). If the values have decimal commas, quote them or use another "
            "separator"
        )
    above = [header for header in candidates if header.line < best.line and not header.is_comment]
    is_like_row = [header.line for header in above if header.separator == best.separator and header.named >= best.named]
    rows_above = tuple(is_like_row) if best.named > 1 else ()
    return best._replace(rows_above=rows_above, first_numbers=row.line if row.is_row else 0)


def _sample(lines: Iterable[tuple[int, str]]) -> list[tuple[int, str]]:
    sample = []
    rows = characters = 0
    for number, line in lines:
        if text := line.lstrip("\0").strip(" \n"):
            sample.append((number, text))
        rows += not line.startswith("#")
        characters += len(line)
        if rows >= _SAMPLED_LINES or (characters > _SAMPLED_CHARS and number >= _MIN_SAMPLED_LINES):
            break
    return sample


def _candidates(sample: list[tuple[int, str]]) -> Iterator[Header]:
    rows = [(number, text) for number, text in sample if not text.startswith("# ") and text.strip(_SEPARATORS)]

    @functools.cache
    def shapes(separator: str) -> list[tuple[int, int, bool]]:
        """Return each row's line and number of cells, and whether the last is empty."""
        split = ((number, text, split_line(text, separator)) for number, text in rows)
        return [
            (number, len(cells), not cells[-1].strip())
            for number, text, cells in split
            if cells and (len(cells) > 1 or text[0] != "#")
        ]

    declared = ""
    tried = 0
    for number, text in sample:
        # Excel writes and expects this line if the separator differs from that of the system locale.
        if text[:4].lower() == "sep=" and len(text) == len("sep=;"):
            declared = text[4]
            continue
        content = text.lstrip("# ")
        separator = declared or _separator(content)
        names = [cell.strip() for cell in split_line(content, separator)]
        if has_row_names := _precedes_row_names(text, separator, [row for line, row in rows if line > number]):
            names.insert(0, "")
        below = [shape[1:] for shape in shapes(separator) if shape[0] > number]
        fitting = sum(len(names) in (size, size - ends) for size, ends in below)
        # Split at spaces, a title can look like the header of rows that contain a date and a time.
        is_title = separator == " " and any(mark in sample[-1][1] for mark in ",;\t")
        fits = 2 * fitting > len(below) and 2 * sum(map(bool, names)) >= len(names) > 1 and not is_title
        ends_empty = 2 * below.count((len(names), True)) > len(below)
        header = Header(number, names, separator, text[0] == "#", fits, has_row_names, ends_empty)
        yield header
        tried += not header.is_comment
        if header.is_row or tried > _MAX_PREAMBLE_LINES:
            return


def _precedes_row_names(header: str, separator: str, below: list[str]) -> bool:
    """Return whether the rows below a quoted header have one more cell, and their first is quoted and distinct."""
    if not header.startswith('"'):
        return False
    rows = list(itertools.takewhile(header.__ne__, below))
    # The last line may be incomplete.
    rows = rows[:-1] or rows
    if not (rows and all(row.startswith('"') for row in rows)):
        return False
    cells = [split_line(row, separator) for row in rows]
    width = len(split_line(header, separator)) + 1
    is_wider = all(len(row) == width for row in cells) and any(row[-1].strip() for row in cells)
    return is_wider and len({row[0] for row in cells}) == len(cells)


def _separator(header: str) -> str:
    unquoted = re.sub(r'"[^"]*"', "", header)
    most_frequent = max(_SEPARATORS, key=unquoted.count)
    if most_frequent in unquoted:
        return most_frequent
    return " " if " " in unquoted else ","
