"""Read a log of timed readings: a CSV file or JSON Lines, with a row per time or a row per reading."""

from __future__ import annotations

import itertools
import math
import struct
from collections import defaultdict
from collections.abc import Generator, Iterable, Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import numpy as np

from fleetfed.shared.data import files, records
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.readings import payloads
from fleetfed.shared.data.readings.payloads import ANY_CHANNEL, LABELS, Cause, Skipped, SkippedError
from fleetfed.shared.data.readings.recording import READING, Recording, Stretch
from fleetfed.shared.data.sensor_config import MOST_MACHINES, ChannelSource
from fleetfed.shared.data.text_table import TextTable, first_names, read_lines
from fleetfed.shared.errors import DataError, DataProblem
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.series import Channel, Series

_TIME_COLUMNS: Final = ("time", "timestamp", "datetime", "last_changed", "last_seen", "ts")
_SENSOR_COLUMNS: Final = ("topic", "entity_id", "entity", "sensor", "channel")
_VALUE_COLUMNS: Final = ("value", "state", "payload")
_SAMPLED: Final = 20
"""The records at the start of a file that show its columns."""
_MOST_LABELS: Final = 65_536
_PACKED: Final = struct.Struct("<df")


def is_log(path: Path, config: DataConfig, card: ModelCard) -> bool:
    """Return whether a file has a time column, and rows that are too short to be whole windows."""
    try:
        columns = _columns(path) if path.is_file() else {}
    except DataError:
        return False
    has_windows = isinstance(columns.get(config.x), list) or len(columns) > math.prod(card.input_shape)
    has_channels = card.series is not None and all(isinstance(columns.get(n), str) for n in card.series.names)
    return bool(_find(_TIME_COLUMNS, columns)) and (has_channels or not has_windows)


def read_log(path: Path, config: DataConfig, series: Series, skipped: Skipped) -> dict[str, Recording]:
    """Return the recording of each machine. A time without an offset counts as UTC.

    Raises:
        DataError: the file is missing, or has no time column.
    """
    log = _Log(path, config, series, skipped)
    with files.data_errors(path):
        for record in _records(path, skipped):
            log.add(record)
    return log.recordings()


class _Log:
    """Collects the last readings of a file. Labels are kept like a channel, as their numbers."""

    def __init__(self, path: Path, config: DataConfig, series: Series, skipped: Skipped) -> None:
        self._series = series
        self._skipped = skipped
        self._most_bytes = config.readings_bytes
        columns = _columns(path)
        self._sensor_column = _find(_SENSOR_COLUMNS, columns)
        self._label_column = _find(config.label_columns, columns)
        given = config.sensors.channels if config.sensors else {}
        self._sources = [_complete(name, given.get(name, ChannelSource()), columns) for name in series.names]
        if columns and not all(source.time for source in self._sources):
            problem = f"{path} has no column named time (found {first_names(list(columns))})"
            raise DataError(DataProblem.UNFIT, f"{problem}. Set `time` for each of data.sensors.channels")
        self._packed: dict[str, defaultdict[str, bytearray]] = {}
        self._labels = {"": 0}

    def add(self, record: dict[str, Any]) -> None:
        times: dict[str, float] = {}
        labeled = None
        for channel, source in zip(self._series.channels, self._sources, strict=True):
            try:
                machine = self._machine_of(record, source)
                if machine is None:
                    continue
                if source.time not in times:
                    times[source.time] = payloads.time_of(record, source.time, assume_utc=True)
                self._append(machine, channel.name, times[source.time], _valid_value(record, channel, source))
                labeled = machine, times[source.time]
            except SkippedError as error:
                self._skipped[channel.name, error.cause] += 1
        if labeled and self._label_column:
            self._add_label(*labeled, record.get(self._label_column))

    def _machine_of(self, record: dict[str, Any], source: ChannelSource) -> str | None:
        if not (source.topic and self._sensor_column):
            return ""
        sensor = record.get(self._sensor_column)
        return payloads.machine_of(source.topic, sensor) if isinstance(sensor, str) else None

    def _add_label(self, machine: str, time: float, value: Any) -> None:
        try:
            label = payloads.label_of(value)
            if label not in self._labels and len(self._labels) > _MOST_LABELS:
                raise SkippedError(Cause.BAD_LABEL)
        except SkippedError as error:
            self._skipped[LABELS, error.cause] += 1
            label = ""
        self._append(machine, LABELS, time, self._labels.setdefault(label, len(self._labels)))

    def _append(self, machine: str, name: str, time: float, value: float) -> None:
        if machine not in self._packed:
            if len(self._packed) == MOST_MACHINES:
                raise SkippedError(Cause.TOO_MANY_MACHINES)
            self._packed[machine] = defaultdict(bytearray)
        packed = self._packed[machine][name]
        packed += _PACKED.pack(time, value)
        share = self._most_bytes // len(self._packed)
        # A long table has a label for each reading of every channel.
        if name != LABELS:
            share //= len(self._sources)
        while len(packed) > share:
            del packed[: _PACKED.size]
            self._skipped[name, Cause.NOT_STORED] += 1

    def recordings(self) -> dict[str, Recording]:
        found = {}
        for machine, channels in sorted(self._packed.items()):
            readings = {name: np.frombuffer(packed, READING) for name, packed in channels.items()}
            stretches = self._stretches(readings.pop(LABELS)) if LABELS in readings else []
            found[machine] = Recording(readings, stretches)
        return found

    def _stretches(self, labels: Array) -> list[Stretch]:
        """Return the stretches in which each label holds until the next one."""
        labels = labels[np.argsort(labels["time"], kind="stable")]
        changes = labels[np.diff(labels["value"], prepend=-1) != 0].tolist()
        ends = [since for since, _ in changes[1:]]
        ends.append(float(labels["time"][-1]) + self._series.period)
        names = list(self._labels)
        stretches = []
        for (since, number), before in zip(changes, ends, strict=True):
            if number:
                stretches.append(Stretch(since, before, names[int(number)]))
        return stretches


def _valid_value(record: dict[str, Any], channel: Channel, source: ChannelSource) -> float:
    value = payloads.value_of(record, channel.name, source)
    if not channel.range[0] <= value <= channel.range[1]:
        raise SkippedError(Cause.OUT_OF_RANGE)
    return value


def _complete(name: str, source: ChannelSource, columns: Iterable[str]) -> ChannelSource:
    """Fill in the settings that the owner has omitted, from the usual names of columns."""
    source = replace(source, time=source.time or _find(_TIME_COLUMNS, columns))
    field = source.field or _find([name], columns)
    if field:
        return replace(source, field=field)
    if _find(_SENSOR_COLUMNS, columns):
        return replace(source, topic=source.topic or name, field=_find(_VALUE_COLUMNS, columns))
    return source


def _find(wanted: Sequence[str], columns: Iterable[str]) -> str:
    """Return the first of these columns that exists, ignoring case, or an empty string."""
    existing = {name.casefold(): name for name in columns}
    for name in wanted:
        if name.casefold() in existing:
            return existing[name.casefold()]
    return ""


def _columns(path: Path) -> dict[str, Any]:
    """Return a value of each column."""
    columns: dict[str, Any] = {}
    with files.data_errors(path), closing(_records(path, Skipped())) as found:
        for record in itertools.islice(found, _SAMPLED):
            columns |= record
    return columns


def _records(path: Path, skipped: Skipped) -> Generator[dict[str, Any], None, None]:
    def skip(_error: object = None) -> None:
        skipped[ANY_CHANNEL, Cause.BAD_LINE] += 1

    is_json = records.is_records(path) and not files.head_of(path).startswith(b"PAR1")
    with files.text_of(path) as text:
        if is_json:
            for _, line in read_lines(text):
                documents = _objects_in(line)
                if not documents:
                    skip()
                yield from documents
            return
        table = TextTable(str(path), text, key="time", needed=False)
        for _, cells in table.rows(skip):
            if table.is_truncated:
                # The logger may have written only the first digits of a number.
                skip()
            elif table.separator == ";":
                yield {name: cell.replace(",", ".") for name, cell in zip(table.names, cells, strict=True)}
            else:
                yield dict(zip(table.names, cells, strict=True))


def _objects_in(line: str) -> list[dict[str, Any]]:
    try:
        return [each for each in payloads.parse(line.encode()) if isinstance(each, dict)]
    except SkippedError:
        return []
