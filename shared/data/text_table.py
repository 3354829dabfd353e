"""Stream CSV files in the common encodings and with the common separators.

Anything unambiguous is accepted: a byte order mark, semicolons, blank lines, comments, a repeated header in joined
files, or a last line truncated by a power cut. Any other row is reported with file, line, column and remedy::

    with path.open("rb") as file, open_text(file) as text:
        table = TextTable(str(path), text, key="label")
        for line, cells in table.rows(on_error): ...
"""

from __future__ import annotations

import codecs
import csv
import io
import itertools
import re
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import IO, Any, Final, TextIO, cast

from fleetfed.shared.data.unsupported import USE_FUNCTION_REMEDY
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system import progress

MAX_LINE_CHARS: Final = 16 << 20
"""Keeps a file without line breaks from filling the memory."""
_MAX_LINES_PER_ROW: Final = 100
"""If a quoted cell spans more lines than this, its closing quotation mark is assumed to be lost."""
_SEPARATORS: Final = ",;\t|"
_CELL_ERROR_PATTERN: Final = re.compile(r"#(N/?A|NV|[A-Z0/]+[!?])")
"""Matches a spreadsheet's error value, which begins like a comment."""
_ENCODINGS_BY_BOM: Final = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)


def _as_latin1(error: UnicodeError) -> tuple[str, int]:
    """Decode bytes that are not UTF-8 as Latin-1, which older spreadsheets write; numbers are the same in both."""
    assert isinstance(error, UnicodeDecodeError)
    return error.object[error.start : error.end].decode("latin-1"), error.end


codecs.register_error("fleetfed-latin1", _as_latin1)


def open_text(file: IO[bytes] | io.RawIOBase) -> TextIO:
    """Return the text of a file that is open at its beginning, in the encoding that its first bytes indicate."""
    buffered = io.BufferedReader(cast("io.RawIOBase", file))
    encoding = _encoding_of(buffered.peek(4)[:4])
    return io.TextIOWrapper(buffered, encoding=encoding, errors="fleetfed-latin1")


def _encoding_of(head: bytes) -> str:
    # Without a byte order mark, zeros next to the first two letters indicate UTF-16.
    zeros = [byte == 0 for byte in head]
    if zeros == [False, True, False, True]:
        return "utf-16-le"
    if zeros == [True, False, True, False]:
        return "utf-16-be"
    for mark, name in _ENCODINGS_BY_BOM:
        if head.startswith(mark):
            return name
    return "utf-8"


def read_lines(text: TextIO) -> Iterator[tuple[int, str]]:
    """Yield the number and text of each line that is not blank. A null byte replaces text that is lost or too long."""
    for number in itertools.count(1):
        progress.advance()
        line = chunk = text.readline(MAX_LINE_CHARS)
        while len(chunk) == MAX_LINE_CHARS and not chunk.endswith("\n"):
            line = "\0\n"
            chunk = text.readline(MAX_LINE_CHARS)
        if not line:
            return
        if not line.isspace():
            yield number, line


def _reject(error: ConfigError) -> None:
    raise error


class TextTable:
    """A CSV table whose column names are read at once, and whose rows are streamed.

    Args:
        where: name of the file, for messages.
        text: the text, positioned at its start.
        key: name of an expected column. It distinguishes a header from a comment.
        remedy: the advice in the error message if the ``key`` column is missing.
        needed: whether the table must have the ``key`` column.

    Attributes:
        names: the column names, without surrounding whitespace.
        separator: the cell separator.
        notes: a note for the user if the last line is incomplete.

    Raises:
        ConfigError: the file is not text, or lacks the ``key`` column.
    """

    def __init__(self, where: str, text: TextIO, *, key: str, remedy: str = "", needed: bool = True) -> None:
        self.where = where
        self.notes: list[str] = []
        self.separator = ""
        self.names: list[str] = []
        self._line = 0
        self._line_is_complete = True
        self._lines = read_lines(text)
        self._read_header(key, remedy, needed=needed)

    def column(self, name: str) -> int | None:
        """Return the index of a column, ignoring case; None if there is no such column.

        Raises:
            ConfigError: several columns have this name.
        """
        matches = [index for index, column_name in enumerate(self.names) if column_name == name]
        if not matches:
            matches = [
                index for index, column_name in enumerate(self.names) if column_name.casefold() == name.casefold()
            ]
        if len(matches) > 1:
            positions = " and ".join(str(index + 1) for index in matches)
            raise ConfigError(f"{self.where}: columns {positions} have the same name, {name!r}; make the names unique")
        return matches[0] if matches else None

    def rows(
        self, on_error: Callable[[ConfigError], None] = _reject, start: int = 0
    ) -> Iterator[tuple[int, list[str]]]:
        """Yield each row's line number and cells, one cell per column.

        Args:
            on_error: called for a row that is truncated or has the wrong number of cells. By default, the error is
                raised.
            start: the number of lines to skip.
        """
        named_row_votes = 0
        for text, cells in self._records(itertools.islice(self._lines, start, None), on_error):
            if not cells or _is_comment(cells[0]):
                continue
            if not cells[0].strip() and not "".join(cells).strip():
                continue
            # Files that were joined have their header more than once.
            if cells[0].strip("\ufeff ") == self.names[0] and [cell.strip() for cell in cells[1:]] == self.names[1:]:
                continue
            if len(cells) == len(self.names) + 1 and not cells[-1].strip():
                # Some loggers end every line but the header with a separator.
                del cells[-1]
            # R starts each row with a quoted row name that has no column in the header. A majority vote detects this.
            extra = len(cells) - len(self.names)
            if extra == 0:
                named_row_votes -= 1
            elif extra == 1 and text.startswith('"') and text.count('"') < 2 * len(cells):
                named_row_votes += 1
            expected_extra = 1 if named_row_votes > 0 else 0
            if extra == expected_extra:
                yield self._line, cells[extra:]
            elif self.is_truncated and extra <= 0:
                self.drop_last_row()
            else:
                counts = f"the number of values ({len(cells)}) does not match the number of columns ({len(self.names)})"
                remedy = "fix or remove the line"
                if extra == 1:
                    remedy += ". If the first value is a row name, as in R, start the header with a separator"
                on_error(self.error(self._line, f"{counts}; {remedy}"))

    def _records(
        self, lines: Iterator[tuple[int, str]], on_error: Callable[[ConfigError], None]
    ) -> Iterator[tuple[str, list[str]]]:
        """Yield each row's text and cells.

        A quoted cell may contain line breaks. If its closing quote was lost, it must not swallow the following rows.
        """
        pushed_back: deque[tuple[int, str]] = deque()
        row_lines: list[tuple[int, str]] = []

        cells: list[str]

        def feed() -> Iterator[str]:
            while len(row_lines) < _MAX_LINES_PER_ROW:
                line = pushed_back.popleft() if pushed_back else next(lines, None)
                if line is None:
                    return
                row_lines.append(line)
                yield line[1]

        while True:
            row_lines.clear()
            try:
                cells = next(self._reader(feed()), [])
                problem = ""
            except csv.Error as error:
                cells = []
                problem = str(error)
            if not row_lines:
                return
            text = "".join(line for _, line in row_lines)
            self._line, first_line = row_lines[0]
            self._line_is_complete = first_line.endswith("\n")
            # After a power cut some file systems hold zeros in place of the last lines.
            if "\0" in text:
                problem = "the line is corrupt (null bytes) or too long"
            elif len(row_lines) > 1 and (
                len(cells) != len(self.names) or text.count('"') % 2 or self._has_row(row_lines[1:-1])
            ):
                problem = "a closing quotation mark is missing"
            if not problem:
                yield text, cells
            elif self.is_truncated:
                self.drop_last_row()
            else:
                on_error(self.error(self._line, f"{problem}; fix or remove the line"))
                pushed_back.extendleft(reversed(row_lines[1:]))

    def _has_row(self, lines: list[tuple[int, str]]) -> bool:
        return any(line.count(self.separator) == len(self.names) - 1 for _, line in lines)

    def lines(self) -> Iterator[str]:
        """Yield the text of each row. Drop an unnamed first column: it is pandas's row index, which can change."""
        for _, line in self._lines:
            if _is_comment(line):
                continue
            if not self.names[0]:
                _, _, line = line.partition(self.separator)
            yield line.strip()

    @property
    def is_truncated(self) -> bool:
        """Return whether the last row may be incomplete, because no line break follows it."""
        return not self._line_is_complete

    def drop_last_row(self) -> None:
        """Note that the last row is incomplete and was not used."""
        self.notes.append(f"line {self._line} is incomplete and was skipped")

    def error(self, line: int, text: str, column: int | None = None) -> ConfigError:
        """Return an error with its location."""
        column_text = "" if column is None else f", column {self.names[column]!r}"
        return ConfigError(f"{self.where}: line {line}{column_text}: {text}")

    def _reader(self, lines: Iterator[str]) -> Any:
        return csv.reader(lines, delimiter=self.separator, skipinitialspace=True)

    def _read_header(self, key: str, remedy: str, *, needed: bool) -> None:
        declared_separator = ""
        for number, line in self._lines:
            # A logger whose first write was lost continues after the zeros, so strip them.
            self._line = number
            text = line.lstrip("\0").strip()
            if text.startswith("PK\x03\x04"):
                raise ConfigError(f"{self.where} is a workbook or an archive, not a text table; save it as CSV")
            if text.startswith("PAR1\x15"):
                raise ConfigError(f"{self.where} is a Parquet file, not a text table; save it as CSV")
            if "\0" in (text or line):
                unknown = "the file contains null bytes and is not in a supported format (CSV, .npz, .npy or IDX)"
                raise self.error(number, f"{unknown}. If the file is intact, {USE_FUNCTION_REMEDY}")
            # Excel writes and expects this line if the separator differs from that of the system locale.
            if text[:4].lower() == "sep=" and len(text) == 5:
                declared_separator = text[4]
                continue
            names = text.lstrip("# ")
            self.separator = declared_separator or _separator(names)
            cells: list[str] = next(self._reader(iter([names])), [])
            column_names = [cell.strip() for cell in cells]
            # numpy writes its header as a comment.
            if text and (text[0] != "#" or key.casefold() in map(str.casefold, column_names)):
                self.names = column_names
                break
        else:
            raise ConfigError(f"{self.where}: the file is empty; expected a header line with column names")
        if self.column(key) is None:
            if all(map(_is_number, self.names)):
                problem = "found numbers instead of column names; add a header line"
                if needed:
                    problem += f" that includes {key!r}"
                raise self.error(self._line, problem)
            if not needed:
                return
            missing = f"there is no column {key!r} (found {first_names(self.names)})"
            if remedy:
                missing += f"; {remedy}"
            raise self.error(self._line, missing)


def _is_comment(cell: str) -> bool:
    return cell[:1] == "#" and not _CELL_ERROR_PATTERN.fullmatch(cell.strip())


def _separator(header: str) -> str:
    unquoted = re.sub(r'"[^"]*"', "", header)
    most_frequent = max(_SEPARATORS, key=unquoted.count)
    if most_frequent in unquoted:
        return most_frequent
    return " " if " " in unquoted else ","


def first_names(names: Sequence[str]) -> str:
    """Return the first few names, for a message."""
    shown = ", ".join(repr(name[:40]) for name in names[:6])
    return shown if len(names) <= 6 else f"{shown} and {len(names) - 6} more"


def _is_number(text: str) -> bool:
    try:
        float(text)
    except ValueError:
        return False
    return True
