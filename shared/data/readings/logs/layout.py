"""Find out what the columns of a log mean, from their names and the first records."""

from __future__ import annotations

import itertools
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.names import name_key
from fleetfed.shared.data.readings import payloads
from fleetfed.shared.data.readings.logs import log_times
from fleetfed.shared.data.readings.logs.records import Record, Span, read_batches
from fleetfed.shared.data.readings.payloads import Skipped, SkippedError
from fleetfed.shared.data.readings.selection import MACHINE_KEYS, QUANTITY_KEYS, TAG_KEYS, VALUE_KEYS, key_of, text_of
from fleetfed.shared.data.text.numbers import DecimalMarks, DoubtError, parse_quantity
from fleetfed.shared.errors import DataError, DataProblem

TIME_KEYS: Final = (
    *("time", "timestamp", "datetime", "lastchanged", "lastseen", "ts", "timestring", "lastupdated", "tstamp"),
    *("zeitstempel", "epoch", "unixtime", "unixtimestamp", "timestampms", "timems", "epochms", "lastupdatedts"),
)
LABEL_KEYS: Final = (
    *("label", "labels", "anomaly", "isanomaly", "anomalylabel", "fault", "isfault", "faulty", "faulttype"),
    *("failure", "machinefailure", "machinestatus", "attack", "class"),
)
_QUALITY_KEYS: Final = ("validity", "quality", "q", "statuscode", "status")
_STATE_KEYS: Final = (*LABEL_KEYS, *_QUALITY_KEYS, "state", "mode", "unit", "note", "comment")
_EQUIPMENT_PATTERN: Final = re.compile(
    r"((?P<place>room|site|location|plant|building|zone|node)|line|pumpe?|motor|engine|turbine|meter|inverter)"
    r"(?P<suffix>id|name|no|nr|number)?"
)
_UNIT_HEADING_PATTERN: Final = re.compile(r"(.*\w.*?)\s*[\[(]\s*([^\[\]()]*[^\[\]()\d\s][^\[\]()]*?)\s*[\])]")
_SAMPLED_RECORDS: Final = 200
_MAX_COLUMN_VALUE_COMBINATIONS: Final = 20_000
_MAX_NESTING_DEPTH: Final = 6
_DATE_CHARS: Final = len("31/12/2030 ")


def split_unit(column: str) -> tuple[str, str]:
    """Return the name and the unit in a heading such as ``Flow [l/h]``. The unit may be empty."""
    match = _UNIT_HEADING_PATTERN.fullmatch(column) if len(column) <= 200 else None
    return (match[1], match[2]) if match else (column, "")


def channel_name(text: str) -> str:
    """Return text as the valid name of a channel, or an empty string if it has no letter or digit."""
    return "_".join(re.findall(r"[\w-]+", text))[-100:]


def best_matches(name: str, columns: Iterable[str]) -> list[str]:
    """Return the columns or tags that match a name: exactly, else after `channel_name`, else without their units."""
    columns = list(columns)
    if name in columns:
        return [name]
    key = channel_name(name_key(name))
    full_matches = [column for column in columns if channel_name(name_key(column)) == key]
    return full_matches or [column for column in columns if channel_name(name_key(split_unit(column)[0])) == key]


def text_at(record: Record, column: str) -> str:
    """Return a record's field as text, which is empty if there is no such field."""
    try:
        return text_of(payloads.pick(record, column))
    except SkippedError:
        return ""


class ColumnRoles:
    """The roles of a log's columns. If no column has a role, that attribute is an empty string.

    Attributes:
        path: the log.
        config: how to read its text, numbers and times.
        columns: each column's nonempty values in the first records. Nested fields have dotted names.
        headings: a CSV table's names as they are written.
        time: the column of the time, or ``Date+Time`` if date and time are separate columns.
        senders: the columns that name a tag or a machine.
        tag, value, quality: the columns of a long table, which has a row per reading.
        marks, dates, tags: what `survey` has found: the decimal marks, each time column's distinct local dates, and the
            distinct tags.

    Raises:
        DataError: the file is missing, or is not a table.
    """

    def __init__(self, path: Path, config: DataConfig) -> None:
        self.path = path
        self.config = config
        self._sample = list(read_batches(path, config.encoding, Skipped(), may_grow=True, max_records=_SAMPLED_RECORDS))
        self.columns: dict[str, list[Any]] = {}
        for record in (batch.record(index) for batch in self._sample for index in range(len(batch.rows))):
            for name, cell in _flatten(record):
                cells = self.columns.setdefault(name, [])
                if cell not in ("", None):
                    cells.append(cell)
        self.marks = DecimalMarks(config.decimal, self._sample[0].separator if self._sample else "")
        self.headings = self._sample[0].headings if self._sample else []
        self.dates: dict[str, dict[str, None]] = {}
        self.tags: dict[str, None] = {}
        self.time = self._find_time()
        self.senders = [name for name in self.columns if self._names_sender(name)]
        self.tag = self.value = self.quality = ""
        tag = self.find((*TAG_KEYS, "id"), self.senders)
        value = self.find(VALUE_KEYS)
        # In a wide table, a column named "state" or "V" is one quantity among several.
        measured = [name for name in self.columns if self._has_fractions(name) and key_of(name) not in TIME_KEYS]
        is_certain = key_of(value) in ("value", "varvalue") or key_of(tag) == "entityid"
        if tag and value and (is_certain or set(measured) <= {value}):
            self.tag, self.value, self.quality = tag, value, self.find(_QUALITY_KEYS)

    def find(self, keys: Sequence[str], among: Iterable[str] | None = None) -> str:
        """Return the column that matches the earliest of these keys, or an empty string."""
        names = list(self.columns if among is None else among)
        existing = {key_of(split_unit(name)[0]): name for name in reversed(names)}
        return next((existing[key] for key in keys if key in existing), "")

    def is_text(self, column: str) -> bool:
        """Return whether a column's sampled values are all text: no number, switch state or missing-value marker."""
        cells = self.columns[column]
        return bool(cells) and not any(self._may_be_reading(cell) for cell in cells)

    def has_stable_text(self, column: str) -> bool:
        """Return whether a column's sampled values are a few repeating texts, such as a name or a state."""
        cells = self.columns[column]
        return self.is_text(column) and 10 * len(set(map(str, cells))) <= len(cells) and not log_times.is_date(cells[0])

    def is_bad(self, quality: Any) -> bool:
        """Return whether a historian's quality marks a value as invalid. Vendor-specific numeric codes are ignored."""
        text = text_of(quality).lower()
        return text == "0" if key_of(self.quality) == "validity" else text.startswith(("bad", "false"))

    def combinations(self, columns: Sequence[str]) -> list[dict[str, str]]:
        """Return the first 20,000 distinct combinations of these columns' values. This reads the whole file."""
        if not columns:
            return [{}]
        distinct: dict[tuple[str, ...], None] = {}
        for batch in read_batches(self.path, self.config.encoding, Skipped()):
            _add_distinct(distinct, batch.texts(columns))
        return [dict(zip(columns, values, strict=True)) for values in distinct]

    def survey(
        self, times: Sequence[str], span: Span | None = None, fields: Sequence[str] = (), *, may_skip: bool = True
    ) -> None:
        """Learn from the whole file, or from a span after the last one, what the first records may not show.

        ``fields`` are read as numbers, even if the first records have none there.
        """
        dated = [column for column in times if any(map(log_times.local_date, self._times(column)))]
        numeric = {*fields, *(name for name in self.columns if not self.is_text(name) or name == self.value)}
        take = self.marks.skips if may_skip and not (dated or self.tag) else None
        batches = read_batches(self.path, self.config.encoding, Skipped(), may_grow=bool(span), span=span, take=take)
        for batch in batches:
            for name in numeric:
                self.marks.observe(name, batch.column(name))
            for column in dated:
                starts = dict.fromkeys(str(cell)[:_DATE_CHARS] for cell in batch.times(column))
                _add_distinct(self.dates.setdefault(column, {}), filter(None, map(log_times.local_date, starts)))
            if self.tag:
                _add_distinct(self.tags, map(text_of, batch.column(self.tag)))
        if self.marks.needs_skipped_lines():
            self.marks = DecimalMarks(self.config.decimal, self._sample[0].separator)
            self.survey(times, span and Span(end=span.end, digest=span.digest), fields, may_skip=False)

    def dump_survey(self) -> list[Any]:
        """Return what `survey` has found, as plain values."""
        return [self.marks.signs, self.marks.has_skipped, self.dates, self.tags]

    def restore_survey(self, dumped: list[Any]) -> None:
        """Continue after an earlier `dump_survey`."""
        signs, self.marks.has_skipped, self.dates, self.tags = dumped
        self.marks.signs = {column: Counter(counts) for column, counts in signs.items()}

    def time_format(self, column: str) -> str:
        """Return the format that a surveyed column's times need and show, or an empty string.

        Raises:
            DataError: the times are numbers of an unknown kind.
        """
        try:
            return log_times.number_format(column, self._times(column)) or log_times.date_format(
                self.dates.get(column, ())
            )
        except DoubtError as error:
            raise DataError(DataProblem.UNFIT, f"{self.path}: column {column!r}: {error}") from None

    def unreadable_time(self, column: str, time_format: str) -> str:
        """If no sampled record has a readable time, return one such time as an example; otherwise an empty string."""
        cells = self._times(column)
        for cell in cells:
            with suppress(SkippedError):
                with suppress(DoubtError):
                    log_times.parse_time(cell, time_format)
                return ""
        return str(next(filter(None, cells), ""))

    def _times(self, column: str) -> list[Any]:
        return [cell for batch in self._sample for cell in batch.times(column)]

    def _majority_satisfies(self, column: str, predicate: Callable[[Any], object]) -> bool:
        cells = self.columns[column][-9:]
        return 2 * sum(bool(predicate(cell)) for cell in cells) > len(cells)

    def _find_time(self) -> str:
        named_column = self.find(TIME_KEYS)
        dates = [name for name in self.columns if self._majority_satisfies(name, log_times.is_date)]
        clocks = [name for name in self.columns if self._majority_satisfies(name, _is_time_of_day)]
        datetimes = [name for name in dates if any(":" in str(cell) for cell in self.columns[name])]
        if named_column in datetimes or (named_column and self._majority_satisfies(named_column, _is_unix_time)):
            return named_column
        if datetimes:
            return datetimes[0]
        date = dates[0] if dates else self.find(("date", "datum"))
        if date and clocks:
            return f"{date}+{named_column if named_column in clocks else clocks[0]}"
        first = next(iter(self.columns), "")
        return named_column or date or (first if first and self._majority_satisfies(first, _is_unix_time) else "")

    def _may_be_reading(self, cell: Any) -> bool:
        if not isinstance(cell, str):
            return isinstance(cell, int | float)
        try:
            parse_quantity(cell, ".")
        except ValueError as error:
            # Historians write a quality in place of a value.
            return isinstance(error, DoubtError) or key_of(cell) == "bad"
        return True

    def _has_fractions(self, column: str) -> bool:
        return any(re.fullmatch(r"-?\d*[.,]\d*[1-9]\d*", text_of(cell)) for cell in self.columns[column])

    def _names_sender(self, column: str) -> bool:
        key = key_of(column)
        cells = [text_of(cell) for cell in self.columns[column]]
        if not cells or column in self.time.split("+") or self._majority_satisfies(column, log_times.is_date):
            return False
        is_influx_tag = "_field" in self.columns and not column.startswith("_")
        if is_influx_tag or column.startswith("tags."):
            return True
        if key in (*_STATE_KEYS, *VALUE_KEYS):
            return False
        if equipment := _EQUIPMENT_PATTERN.fullmatch(key):
            # A column named "pump" may also hold its speed, or "running".
            is_numbered = self.is_text(column) and all(cell[-1:].isdigit() for cell in cells)
            if equipment["suffix"] or is_numbered or (equipment["place"] and self.is_text(column)):
                return True
        has_repeats = len(set(cells)) < len(cells)
        if key == "id":
            return has_repeats
        if key in (*QUANTITY_KEYS, "sensor") and not self.find(VALUE_KEYS):
            return self.is_text(column)
        if key in (*TAG_KEYS, *MACHINE_KEYS):
            return not self._has_fractions(column)
        # A column of senders changes from row to row, whereas a machine's state persists over many rows.
        changes = sum(before != after for before, after in itertools.pairwise(cells))
        alternates = 2 * changes > len(cells) >= 4 * len(set(cells))
        return alternates and self.is_text(column)


def _add_distinct(distinct: dict[Any, None], values: Iterable[Any]) -> None:
    for value in dict.fromkeys(values):
        if len(distinct) < _MAX_COLUMN_VALUE_COMBINATIONS:
            distinct[value] = None


def _is_time_of_day(cell: Any) -> bool:
    return log_times.TIME_OF_DAY_PATTERN.fullmatch(text_of(cell)) is not None


def _is_unix_time(cell: Any) -> bool:
    return re.fullmatch(r"[12]\d{9}(\d{3}){0,3}(\.\d+)?", text_of(cell)) is not None


def _flatten(record: Record, prefix: str = "") -> Iterator[tuple[str, Any]]:
    for key, value in record.items():
        if isinstance(value, dict) and prefix.count(".") < _MAX_NESTING_DEPTH:
            yield from _flatten(value, f"{prefix}{key}.")
        else:
            yield prefix + key, value
