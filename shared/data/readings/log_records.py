"""Stream the records of a log: JSON Lines, a table that may follow a preamble, or InfluxDB's annotated CSV."""

from __future__ import annotations

import csv
import io
import itertools
from collections import Counter
from collections.abc import Callable, Generator, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, TextIO

from fleetfed.shared.data import files, records
from fleetfed.shared.data.readings import payloads
from fleetfed.shared.data.readings.payloads import ANY_CHANNEL, Cause, Skipped, SkippedError
from fleetfed.shared.data.text_table import TextTable, read_lines
from fleetfed.shared.errors import ConfigError

Record = dict[str, Any]
UNNAMED_COLUMN: Final = "(unnamed)"
"""The name given to an unnamed column, such as a pandas index."""
_MAX_PREAMBLE_LINES: Final = 40
_HEAD_CHARACTERS: Final = 1 << 16
_INFLUX_HEADER: Final = ",result,table,"


def read_records(path: Path, skipped: Skipped, *, may_grow: bool = True) -> Generator[Record, None, None]:
    """Yield each record, and count corrupt lines. If the log may grow, a last row without a line break is skipped.

    Raises:
        DataError: the file is missing, or is not a table.
    """

    def skip(_error: object = None) -> None:
        skipped[ANY_CHANNEL, Cause.BAD_LINE] += 1

    with files.data_errors(path):
        with files.text_of(path) as text:
            head = io.StringIO(text.read(_HEAD_CHARACTERS)).readlines()[: 3 * _MAX_PREAMBLE_LINES]
        with files.text_of(path) as text:
            if records.is_records(path) and not files.head_of(path).startswith(b"PAR1"):
                yield from _json_records(text, skip)
            elif any(line.startswith(_INFLUX_HEADER) for line in head):
                yield from _influx_records(text, skip)
            else:
                preamble_length = _preamble_length(head)
                _check_no_header_is_skipped(path, head, preamble_length)
                for _ in range(preamble_length):
                    text.readline()
                table = TextTable(str(path), text, key="time", needed=False)
                names = _deduplicate_names(table.names)
                for _, cells in table.rows(skip):
                    if may_grow and table.is_truncated:
                        skip()
                    else:
                        yield dict(zip(names, cells, strict=True))


def _preamble_length(head: list[str]) -> int:
    """Return the number of lines before the first header that most rows fit."""
    for length in range(min(len(head), _MAX_PREAMBLE_LINES)):
        with suppress(ConfigError):
            table = TextTable("", io.StringIO("".join(head[length:])), key="time", needed=False)
            if not any(character.isalpha() for character in "".join(table.names)):
                continue
            errors: list[ConfigError] = []
            rows = [cells for _, cells in table.rows(errors.append)]
            # Split at spaces, a title can look like the header of rows that contain a date and a time.
            is_title = table.separator == " " and any(mark in head[-1] for mark in ",;\t")
            named_count = sum(map(bool, table.names))
            if len(rows) > len(errors) and 2 * named_count >= len(table.names) > 1 and not is_title:
                return length
    return 0


def _check_no_header_is_skipped(path: Path, head: list[str], preamble_length: int) -> None:
    """Raise `ConfigError` if the first line that fits the rows is itself a row, below a header that is too short."""
    if not preamble_length:
        return
    first = TextTable("", io.StringIO("".join(head[preamble_length:])), key="time", needed=False)
    above = [cell.strip() for cell in head[preamble_length - 1].split(first.separator)]
    is_row = 2 * sum(map(_begins_like_number, first.names)) > len(first.names)
    is_header = 1 < len(above) < len(first.names) and not any(map(_begins_like_number, above))
    if is_row and is_header:
        raise ConfigError(
            f"{path}: the rows have {len(first.names)} values, but the header in line {preamble_length} has "
            f"{len(above)} names. Name every column. If the values have decimal commas, quote them or use another "
            "separator"
        )


def _begins_like_number(cell: str) -> bool:
    return cell.lstrip('"+-')[:1].isdigit()


def _deduplicate_names(names: list[str]) -> list[str]:
    """Number repeated names, so that no column hides another."""
    occurrences: Counter[str] = Counter()
    unique = []
    for name in names:
        name = name or UNNAMED_COLUMN
        occurrences[name] += 1
        unique.append(f"{name} {occurrences[name]}" if occurrences[name] > 1 else name)
    return unique


def _json_records(text: TextIO, skip: Callable[[], None]) -> Iterator[Record]:
    for _, line in read_lines(text):
        line_records = []
        with suppress(SkippedError):
            line_records = [record for record in payloads.parse(line.encode()) if isinstance(record, dict)]
        if not line_records:
            skip()
        yield from line_records


def _influx_records(text: TextIO, skip: Callable[[], None]) -> Iterator[Record]:
    """Yield the rows of all tables in the file. Each table may have other columns."""
    names: list[str] = []
    for _, line in read_lines(text):
        if line.startswith("#") or not line.strip(",\n"):
            continue
        cells = []
        with suppress(csv.Error):
            cells = next(csv.reader([line]))
        if line.startswith(_INFLUX_HEADER):
            names = cells
        elif len(cells) == len(names):
            yield dict(itertools.islice(zip(names, cells, strict=True), _INFLUX_HEADER.count(","), None))
        else:
            skip()
