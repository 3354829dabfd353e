"""Stream the rows of a CSV table. Training tables, validation sets, sensor logs and member lists all use this.

Anything unambiguous is accepted: semicolons, a title, blank lines, comments, the headers of joined files, or a last
line truncated by a power cut. Any other row is reported with file, line, column and remedy::

    with closing(read_blocks(path, encoding)) as blocks:
        table = TextTable(str(path), blocks, key="label")
        for line, cells in table.rows(on_error): ...
"""

from __future__ import annotations

import csv
import itertools
import re
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, TypeVar

from fleetfed.shared.data.names import find_name, first_names, name_key
from fleetfed.shared.data.text.header import count_numbers, find_header
from fleetfed.shared.data.text.lines import UNDECODABLE, explain_undecodable, number_lines
from fleetfed.shared.data.text.numbers import parse_plain
from fleetfed.shared.data.text.unsupported import check_is_table
from fleetfed.shared.errors import ConfigError

Row = tuple[int, list[str]]
"""A row's line number and cells."""
_Parsed = TypeVar("_Parsed")

MAX_CELL_CHARS: Final = 1 << 17
"""The default limit of the `csv` module."""
_MAX_LINES_PER_ROW: Final = 100
"""If a quoted cell spans more lines than this, its closing quotation mark is assumed to be lost."""
_SPLIT_NUMBER_PATTERN: Final = re.compile(r"[+-]?[1-9]\d{0,2},0\d\d(\.\d+)?")
"""Matches two cells such as 1 and 005. No plain number begins with a zero, so an unquoted comma has split one."""
_SAVE_AS_CSV_REMEDY: Final = "Save it as CSV, or as JSON Lines with one object on each line if it is a log"


def _reject(error: ConfigError) -> None:
    raise error


@dataclass(frozen=True, slots=True)
class PlainRows:
    """Consecutive rows that needed only to be split. All cells are in one list, so a column is a slice."""

    lines: range
    cells: list[str]
    width: int

    def __len__(self) -> int:
        return len(self.lines)

    def __getitem__(self, index: int) -> list[str]:
        return self.cells[index * self.width : (index + 1) * self.width]

    def column(self, index: int) -> list[str]:
        """Return one cell of each row."""
        return self.cells[index :: self.width]


class TextTable:
    """A CSV table whose column names are read at once, and whose rows are streamed.

    Args:
        where: name of the file, for messages.
        blocks: the text, as `read_blocks` yields it.
        key: name of an expected column. It distinguishes the header from a title or a comment.
        remedy: the advice in the error message if the ``key`` column is missing.
        needed: whether the table must have the ``key`` column.

    Attributes:
        names: the column names, without surrounding whitespace.
        separator: the cell separator.
        notes: notes for the user on lines that were skipped without an error.
        line: the number of the line that was read last.
        latest_header: the names above the current rows. They differ from ``names`` in some joined files.
        is_truncated: whether the current row may be incomplete, because no line break follows it.

    Raises:
        ConfigError: the file is not a table, or lacks the ``key`` column.
    """

    def __init__(self, where: str, blocks: Iterable[str], *, key: str, remedy: str = "", needed: bool = True) -> None:
        self.where = where
        rest = iter(blocks)
        head = list(itertools.islice(rest, 1))
        check_is_table(where, "".join(head), _SAVE_AS_CSV_REMEDY)

        def read_head() -> Iterator[str]:
            yield from head
            for block in rest:
                head.append(block)
                yield block

        header = find_header(where, number_lines(read_head()), key, needed=needed)
        self.names, self.separator = header.names, header.separator
        self.notes = [f"line {line} is above the header and was skipped" for line in header.rows_above[:1]]
        self._first_numbers = header.first_numbers
        self._ends_empty = header.ends_empty
        self._has_row_names = header.has_row_names
        self.is_truncated = False
        self._words = {name_key(name) for name in self.names if name and not parse_plain([name], ".")}
        self._name = max((name for name in self.names if name_key(name) in self._words), key=len, default="\0")
        self._name_pattern = re.compile(rf"{re.escape(self._name)}(?<!\w{re.escape(self._name)})(?!\w)")
        self.resume(itertools.chain("".join(head).split("\n", header.line)[header.line :], rest), header.line, ())
        if self.column(key) is None:
            if not self._words:
                problem = "found numbers instead of column names; add a header line"
                raise self.error(self.line, problem + (f" that includes {key!r}" if needed else ""))
            if needed:
                raise self.error(self.line, explain_missing(key, self.names, remedy))

    def resume(self, blocks: Iterable[str], line: int, latest_header: Sequence[str]) -> None:
        """Continue with the text after this line."""
        self._blocks = iter(blocks)
        self.line = self._last_line = line
        self._follow(list(latest_header or self.names))

    def column(self, name: str) -> int | None:
        """Return the index of the column with this name, or else with an equal one; None if there is none.

        Raises:
            ConfigError: several columns have this name.
        """
        matches = [index for index, other in enumerate(self.names) if other == name] or find_name(name, self.names)
        if len(matches) > 1:
            positions = " and ".join(str(index + 1) for index in matches)
            raise ConfigError(f"{self.where}: columns {positions} have the same name, {name!r}; make the names unique")
        return matches[0] if matches else None

    def rows(
        self, on_error: Callable[[ConfigError], None] = _reject, take: Callable[[str], bool] | None = None
    ) -> Iterator[Row]:
        """Yield each row's line number and cells, one cell per column.

        Args:
            on_error: called for a row that is corrupt or has the wrong number of cells. By default, the error is
                raised.
            take: is offered each block of complete lines that has no header. If it returns True, it has dealt with
                these lines, and their rows are not yielded.
        """
        return self._split_parts(self.parts(on_error, take))

    def parsed_rows(
        self, on_error: Callable[[ConfigError], None], parse: Callable[[str], _Parsed | None]
    ) -> Iterator[Row | _Parsed]:
        """Like `rows`, but yield what ``parse`` makes of a block instead of its rows, unless that is None."""
        return self._split_parts(self._parts(on_error, parse))

    def parts(
        self, on_error: Callable[[ConfigError], None], take: Callable[[str], bool] | None
    ) -> Iterator[Row | PlainRows]:
        """Like `rows`, but yield a block of plain lines as a whole."""
        parts = self._parts(on_error, lambda block: (take and take(block)) or None)
        return (part for part in parts if not isinstance(part, bool))

    def _split_parts(self, parts: Iterable[PlainRows | _Parsed]) -> Iterator[Row | _Parsed]:
        for part in parts:
            if isinstance(part, PlainRows):
                for index, line in enumerate(part.lines):
                    self.line = line
                    yield line, part[index]
            else:
                yield part

    def _parts(
        self, on_error: Callable[[ConfigError], None], parse: Callable[[str], _Parsed | None]
    ) -> Iterator[Row | PlainRows | _Parsed]:
        pending: deque[tuple[int, str]] = deque()
        for block in self._blocks:
            if self._order is None and block.endswith("\n") and "\0" not in block and not self._has_name(block):
                if (parsed := parse(block)) is not None:
                    self._last_line += block.count("\n")
                    yield parsed
                    continue
                if rows := self._plain_rows(block):
                    self.is_truncated = False
                    self.line = self._last_line = rows.lines[-1]
                    yield rows
                    continue
            self._queue(block, pending)
            while pending:
                self.line, text = pending.popleft()
                self.is_truncated = text[-1] != "\n"
                try:
                    cells = self._row(text, pending)
                except csv.Error as error:
                    if self.is_truncated:
                        self.drop_last_row()
                    else:
                        on_error(self.error(self.line, f"{error}; fix or remove the line"))
                    continue
                if cells:
                    yield self.line, cells

    def _plain_rows(self, block: str) -> PlainRows | None:
        """Return the rows of whole lines if `_row` would only split each of them."""
        separator, width = self.separator, len(self.latest_header)
        if '"' in block or "#" in block or "\ufeff" in block or (" " in block and f"{separator} " in block):
            return None
        lines = block[:-1].split("\n")
        separator_counts = set(map(str.count, lines, itertools.repeat(separator)))
        if separator_counts != {width - 1} or max(map(len, lines)) >= MAX_CELL_CHARS:
            return None
        numbers = range(self._last_line + 1, self._last_line + 1 + len(lines))
        rows = PlainRows(numbers, separator.join(lines).split(separator), width)
        firsts = rows.column(0)
        has_no_header = self._words.isdisjoint(map(str.casefold, firsts + rows.column(width - 1)))
        return rows if has_no_header and all(firsts) and firsts == list(map(str.strip, firsts)) else None

    def _has_name(self, text: str) -> bool:
        """Return whether a text has the longest of the columns' names, as a header does."""
        return self._name[0] in text and self._name_pattern.search(text) is not None

    def _queue(self, block: str, pending: deque[tuple[int, str]]) -> None:
        pending.extend(number_lines([block], self._last_line + 1))
        self._last_line += block.count("\n")

    def _row(self, text: str, pending: deque[tuple[int, str]]) -> list[str]:
        """Return a row's cells, or none if the line holds no values. Raise `csv.Error` if it is unusable."""
        separator = self.separator
        # After a power cut some file systems hold zeros in place of the last lines.
        if "\0" in text:
            raise csv.Error("the line is corrupt (null bytes) or too long")
        if '"' in text or f"{separator} " in text or text[0] == " " or len(text) > MAX_CELL_CHARS:
            cells = self._split(text, pending)
        else:
            cells = text.rstrip("\n").split(separator)
        width = len(self.latest_header)
        # Some loggers end every line but the header with a separator.
        if len(cells) == width + 1 and not cells[-1].strip():
            self._check_no_split_number(cells)
            del cells[-1]
        if not cells[0].strip() and not "".join(cells).strip():
            return []
        may_be_header = cells[0].strip("\ufeff# ").casefold() in self._words or cells[-1].casefold() in self._words
        if (may_be_header or self._has_name(text)) and self._reads_header(text, cells):
            return []
        if text[0] == "#" and self._is_comment(text, cells):
            return []
        if len(cells) != width:
            if len(cells) > width:
                self.is_truncated = False
            raise csv.Error(f"the number of values ({len(cells)}) does not match the number of columns ({width})")
        if self._order is None:
            return cells
        if not self._order:
            raise csv.Error(f"a second header above it has other columns, {first_names(self.latest_header)}")
        cells.append("")
        return [cells[index] for index in self._order]

    def _check_no_split_number(self, cells: list[str]) -> None:
        """Reject a row whose extra empty cell is its last column, shifted by a comma in a number."""
        if self.separator != ",":
            return
        if self._ends_empty and parse_plain(cells[-2:-1], "."):
            self.is_truncated = False
            raise csv.Error("the row has one value too many, as if a number had a comma but no quotation marks")
        # This stops the reading, because rows with 1,250 would be shifted unnoticed.
        if number := next(filter(_SPLIT_NUMBER_PATTERN.fullmatch, map(",".join, itertools.pairwise(cells))), ""):
            problem = f"the row has one value too many, and {number} looks like one number with a comma"
            raise self.error(self.line, f"{problem}. Quote such numbers, or write them without thousands separators")

    def _split(self, text: str, pending: deque[tuple[int, str]]) -> list[str]:
        """Return the cells of a row whose quoted cells may contain line breaks. A lost quote must not swallow rows."""
        further: list[tuple[int, str]] = []

        def feed() -> Iterator[str]:
            yield text
            while len(further) < _MAX_LINES_PER_ROW:
                while not pending and (block := next(self._blocks, "")):
                    self._queue(block, pending)
                if not pending:
                    return
                further.append(pending.popleft())
                yield further[-1][1]

        try:
            cells = next(csv.reader(feed(), delimiter=self.separator, skipinitialspace=True))
        except csv.Error:
            if not further:
                raise csv.Error(f"a cell has over {MAX_CELL_CHARS:,} characters") from None
            cells = []
        if further:
            width = len(self.latest_header)
            whole = "".join([text, *(line for _, line in further)])
            has_row = any(line.count(self.separator) == width - 1 for _, line in further[:-1])
            if len(cells) != width or whole.count('"') % 2 or "\0" in whole or has_row:
                pending.extendleft(reversed(further))
                raise csv.Error("a closing quotation mark is missing")
        return cells

    def _is_comment(self, text: str, cells: list[str]) -> bool:
        """Return whether a line that begins with # is a comment. One that has the header's number of cells is a row."""
        if len(self.names) > 1 and not "".join(cells[1:]).strip():
            return True
        is_prose = text[1:2] in ("", " ", "#", "\n")
        return is_prose and (len(cells) != len(self.latest_header) or self.separator == " " or len(cells) == 1)

    def _reads_header(self, text: str, cells: list[str]) -> bool:
        """If a line is the header of a joined file, follow it from now on, and return True."""
        names = [cells[0].strip("\ufeff# ").strip('"'), *(cell.strip() for cell in cells[1:])]
        if self._has_row_names and len(names) == len(self.names) - 1:
            names.insert(0, "")
        known = len(self._words.intersection(map(name_key, names)))
        # Among rows of numbers, one known name is enough. Otherwise, other quantities would pass for the first ones.
        is_among_numbers = 0 < self._first_numbers < self.line and len(names) == len(self.latest_header)
        is_renamed = known and is_among_numbers and text[0] != "#" and all(names[1:]) and not count_numbers(names)
        if 2 * known <= len(self._words) and not is_renamed:
            return False
        if self.separator == " " and text[0] == "#":
            names = list(filter(None, names))
        self._follow(names)
        return True

    def _follow(self, header: list[str]) -> None:
        """Set where each column is below this header: None if in its place, and empty if one is missing."""
        self.latest_header = header
        self._order: list[int] | None = None
        keys, wanted = list(map(name_key, header)), list(map(name_key, self.names))
        if keys != wanted:
            places = {key: index for index, key in enumerate(keys)} | {"": len(keys)}
            is_complete = all(key in places for key in wanted) and len(places) - 1 == sum(map(bool, keys))
            self._order = [places[key] for key in wanted] if is_complete else []

    def lines(self) -> Iterator[str]:
        """Yield the text of each row. Drop an unnamed first column: it is pandas's row index, which can change."""
        for _, line in number_lines(self._blocks):
            if line[0] != "#" or not self._is_comment(line, line.split(self.separator)):
                yield (line if self.names[0] else line.partition(self.separator)[2]).strip()

    def drop_last_row(self) -> None:
        """Note that the last row is incomplete and was not used."""
        self.notes.append(f"line {self.line} is incomplete and was skipped")

    def error(self, line: int, text: str, column: int | None = None) -> ConfigError:
        """Return an error with its location."""
        column_text = "" if column is None else f", column {self.names[column]!r}"
        return ConfigError(f"{self.where}: line {line}{column_text}: {text}")


def explain_missing(name: str, names: Sequence[str], remedy: str) -> str:
    """Return the message for a column that a table lacks. Another encoding may be the cause."""
    garbled = next((other for other in names if UNDECODABLE in other), "")
    if garbled and not name.isascii():
        remedy = explain_undecodable(garbled)
    return f"there is no column {name!r} (found {first_names(names)})" + (f"; {remedy}" if remedy else "")


def check_decoded(where: object, names: Iterable[str]) -> None:
    """Raise `ConfigError` if one of these names of columns could not be decoded."""
    for name in names:
        if UNDECODABLE in name:
            raise ConfigError(f"{where}: the name {explain_undecodable(name)}")


def check_distinct(where: object, used: Iterable[str], names: Sequence[str]) -> None:
    """Raise `ConfigError` if a used column's name could not be decoded, and so equals another one's."""
    counts = Counter(map(name_key, names))
    check_decoded(where, (name for name in used if counts[name_key(name)] > 1))


def note_undecodable(names: Iterable[str]) -> list[str]:
    """Return a note if one of these names of used columns could not be decoded."""
    garbled = [name for name in names if UNDECODABLE in name]
    return [f"the values are read, but the name {explain_undecodable(name)}" for name in garbled[:1]]
