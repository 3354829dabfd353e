"""Stream the records of a log in batches: JSON Lines, a CSV table, or InfluxDB's annotated CSV."""

from __future__ import annotations

import hashlib
import itertools
import operator
import re
from collections import Counter
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NamedTuple, cast

from fleetfed.shared.data.formats.errors import data_errors
from fleetfed.shared.data.formats.json_lines import is_json_lines
from fleetfed.shared.data.readings import payloads
from fleetfed.shared.data.readings.payloads import ANY_CHANNEL, Cause, Skipped, SkippedError
from fleetfed.shared.data.readings.selection import text_of
from fleetfed.shared.data.text.header import split_line
from fleetfed.shared.data.text.lines import number_lines, read_blocks, read_start
from fleetfed.shared.data.text.table import PlainRows, TextTable

Record = dict[str, Any]
UNNAMED_COLUMN: Final = "(unnamed)"
"""The name given to an unnamed column, such as a pandas index."""
_HEAD_CHARACTERS: Final = 1 << 16
_INFLUX_HEADER: Final = ",result,table,"
_BATCH_CELLS: Final = 1 << 16
_BATCH_RECORDS: Final = 1024


class LogChangedError(Exception):
    """A log's text is not the one that an earlier pass over it has seen."""


@dataclass
class Span:
    """A part of a log's text. It begins at the start of a line.

    Attributes:
        start, end: its range of characters. Without an end, it reaches to the end of the file.
        line: the number of lines before it.
        header: the latest header before it. Reading the part updates this.
        digest: the SHA-256 of the whole text up to the end; empty if it is not checked.
    """

    start: int = 0
    end: int | None = None
    line: int = 0
    header: list[str] = field(default_factory=list)
    digest: bytes = b""

    def cut(self, blocks: Iterable[str]) -> Iterator[str]:
        """Yield the part from the blocks of the whole text. At its end, raise `LogChangedError` for another text."""
        position = 0
        seen = hashlib.sha256()
        for block in blocks:
            if self.end is not None and position >= self.end:
                break
            text = block if self.end is None else block[: self.end - position]
            if self.digest:
                seen.update(text.encode())
            if part := text[max(self.start - position, 0) :]:
                yield part
            position += len(block)
        if self.digest and seen.digest() != self.digest:
            raise LogChangedError


class Batch(NamedTuple):
    """Consecutive records.

    Attributes:
        lines: each record's line number.
        rows: the records, or their cells if there are ``names``.
        names: a CSV table's columns.
        separator: its cell separator.
        headings: the ``names`` as they are written, without the numbers of repeated ones.
    """

    lines: Sequence[int]
    rows: tuple[Any, ...] | PlainRows
    names: list[str]
    separator: str
    headings: list[str]

    def record(self, index: int) -> Record:
        """Return one record."""
        row: Any = self.rows[index]
        record: Record = dict(zip(self.names, row, strict=True)) if self.names else row
        return record

    def column(self, path: str) -> list[Any]:
        """Return a field of each record, or the `SkippedError` that says why it has none."""
        if path in self.names:
            position = self.names.index(path)
            if isinstance(self.rows, PlainRows):
                return self.rows.column(position)
            return list(map(operator.itemgetter(position), self.rows))
        return [_pick(self.record(index), path) for index in range(len(self.rows))]

    def texts(self, paths: Iterable[str]) -> list[tuple[str, ...]]:
        """Return these fields of each record as `text_of` does; nothing if there are no paths."""
        return list(zip(*(map(text_of, self.column(path)) for path in paths), strict=True))

    def times(self, path: str) -> list[Any]:
        """Return each record's time as it is written, or None. ``Date+Time`` joins two columns."""
        if path in self.names:
            return self.column(path)
        is_key = not self.names and any(path in self.record(index) for index in range(len(self.rows)))
        parts = [path] if is_key else path.split("+")
        return [
            None if any(isinstance(cell, SkippedError) for cell in cells) else " ".join(map(str.strip, map(str, cells)))
            for cells in zip(*map(self.column, parts), strict=True)
        ]


def _pick(record: Record, path: str) -> Any:
    try:
        return record[path] if path in record else payloads.pick(record, path)
    except SkippedError as error:
        return error.with_traceback(None)


def read_batches(
    path: Path,
    encoding: str,
    skipped: Skipped,
    *,
    may_grow: bool = False,
    span: Span | None = None,
    take: Callable[[str], bool] | None = None,
    max_records: int | None = None,
) -> Generator[Batch]:
    """Yield the records, and count corrupt lines. If the log may grow, a last row without a line break is skipped.

    ``take`` is as for `TextTable.rows`.

    Raises:
        DataError: the file is missing, or is not a table.
    """
    span = span or Span()

    def skip(_error: object = None) -> None:
        skipped[ANY_CHANNEL, Cause.BAD_LINE] += 1

    def table_rows(table: TextTable) -> Iterator[tuple[int, list[str]] | PlainRows]:
        for row in table.rows(skip, take) if max_records else table.parts(skip, take):
            if may_grow and table.is_truncated:
                skip()
            else:
                yield row
        span.header = table.latest_header
        if any("incomplete" in note for note in table.notes):
            skip()

    with data_errors(path), closing(read_blocks(path, encoding)) as blocks:
        names, separator, headings = [], "", []
        rows: Iterator[Any]
        if is_json_lines(path, encoding):
            rows = _json_records(number_lines(span.cut(blocks), span.line + 1), skip)
        elif re.search(f"^{_INFLUX_HEADER}", read_start(path, encoding, _HEAD_CHARACTERS), re.MULTILINE):
            rows = _influx_records(number_lines(span.cut(blocks), span.line + 1), span, skip)
        else:
            with closing(read_blocks(path, encoding)) as start:
                table = TextTable(str(path), start if span.start else span.cut(blocks), key="time", needed=False)
            if span.start:
                table.resume(span.cut(blocks), span.line, span.header)
            names, separator, headings = _deduplicate_names(table.names), table.separator, table.names
            rows = table_rows(table)
        size = _BATCH_CELLS // len(names) + 1 if names else _BATCH_RECORDS
        for kind, run in itertools.groupby(itertools.islice(rows, max_records), type):
            if kind is PlainRows:
                for plain in cast("Iterator[PlainRows]", run):
                    yield Batch(plain.lines, plain, names, separator, headings)
            while batch := list(itertools.islice(run, size)):
                lines, cells = zip(*batch, strict=True)
                yield Batch(lines, cells, names, separator, headings)


def _deduplicate_names(names: list[str]) -> list[str]:
    """Number repeated names, so that no column hides another."""
    occurrences: Counter[str] = Counter()
    unique = []
    for name in names:
        name = name or UNNAMED_COLUMN
        occurrences[name] += 1
        unique.append(f"{name} {occurrences[name]}" if occurrences[name] > 1 else name)
    return unique


def _json_records(lines: Iterable[tuple[int, str]], skip: Callable[[], None]) -> Iterator[tuple[int, Record]]:
    for number, line in lines:
        line_records = []
        with suppress(SkippedError):
            line_records = [(number, record) for record in payloads.parse(line.encode()) if isinstance(record, dict)]
        if not line_records:
            skip()
        yield from line_records


def _influx_records(
    lines: Iterable[tuple[int, str]], span: Span, skip: Callable[[], None]
) -> Iterator[tuple[int, Record]]:
    """Yield the rows of all tables in the file. Each table may have other columns."""
    for number, line in lines:
        if line.startswith("#") or not line.strip(",\n"):
            continue
        cells = split_line(line, ",")
        if line.startswith(_INFLUX_HEADER):
            span.header = cells
        elif cells and len(cells) == len(span.header):
            yield number, dict(itertools.islice(zip(span.header, cells, strict=True), _INFLUX_HEADER.count(","), None))
        else:
            skip()
