"""Collect the readings and labels of one log, and leave out those that are ambiguous."""

from __future__ import annotations

import itertools
import math
import struct
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import numpy as np

from fleetfed.shared.data.names import find_name, name_key
from fleetfed.shared.data.readings import payloads, selection
from fleetfed.shared.data.readings.logs import log_times, log_units
from fleetfed.shared.data.readings.logs.layout import ColumnRoles, split_unit, text_at
from fleetfed.shared.data.readings.logs.records import Batch, Record
from fleetfed.shared.data.readings.payloads import LABELS_CHANNEL, Cause, Skipped, SkippedError
from fleetfed.shared.data.readings.recording import READING_DTYPE, Stretch
from fleetfed.shared.data.sensor_config import MAX_MACHINES_PER_DEVICE, ChannelSource, has_wildcard
from fleetfed.shared.data.text.lines import UNDECODABLE, explain_undecodable
from fleetfed.shared.data.text.numbers import DoubtError, is_gap, parse_plain, parse_quantity
from fleetfed.shared.data.text.table import check_distinct, note_undecodable
from fleetfed.shared.errors import DataError, DataProblem
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.series import Channel

_MAX_DISTINCT_LABELS: Final = 65_536
_MAX_CACHED_ROUTES: Final = 4096
_MAX_TRACKED_SAME_TEXT_SPANS: Final = 256
_MIN_SUMMED_TO_ELAPSED_TIME_RATIO: Final = 1.25
_READING_STRUCT: Final = struct.Struct("<df")
"""One `READING_DTYPE`. The released lists of formats have this layout."""

_Error = SkippedError | DoubtError


@dataclass(slots=True, eq=False)
class _Track:
    """One channel of one machine. It is mixed if it has readings of several senders."""

    machine: str
    name: str
    source: ChannelSource
    range: tuple[float, ...]
    packed: bytearray = field(default_factory=bytearray)
    sender: list[str] | None = None
    is_mixed: bool = False
    spans: list[list[float]] = field(default_factory=list)
    texts: list[str] | None = None

    def note_sender(self, sender: list[str]) -> None:
        """Record who sent some readings."""
        self.is_mixed |= self.sender not in (None, sender)
        self.sender = sender

    def note_texts(self, texts: list[str], first: float, last: float) -> None:
        """Extend the span of time in which the log's unused text columns have these values."""
        if texts == self.texts:
            self.spans[-1][1] = last
        elif len(self.spans) < _MAX_TRACKED_SAME_TEXT_SPANS:
            self.texts = texts
            self.spans.append([first, last])

    def has_parallel_texts(self) -> bool:
        """Return whether the spans of `note_texts` mostly overlap. The texts then name several machines, not states."""
        if not 1 < len(self.spans) < _MAX_TRACKED_SAME_TEXT_SPANS:
            return False
        return bool(np.abs(np.diff(self.spans)).sum() > _MIN_SUMMED_TO_ELAPSED_TIME_RATIO * np.ptp(self.spans))


@dataclass(slots=True)
class _Route:
    """What happens to all records that name the same tag and machine."""

    targets: list[tuple[_Track, list[str]]] = field(default_factory=list)
    failures: list[tuple[str, _Error]] = field(default_factory=list)


class LogReader:
    """Collects the readings and labels in the records of one file.

    Args:
        layout: the file's columns, after their survey.
        sources: the source of each channel, with ``field`` and ``time`` set.
        skipped: counts the skipped input.
        channels: the ranges and units, as far as they are known.
        label: the column of the labels, if there is one.
        max_bytes: a device's limit, beyond which the earliest readings in the file are dropped. None keeps all readings
            of all machines.
        units: receives the unit of each channel whose cells have one. The readers of related files share it.

    Attributes:
        notes: remarks for the user.
        doubt: the message for the first cell with several meanings.
        doubtful: the number of readings that were skipped for such cells, by channel.

    Raises:
        ConfigError: the name of a column that is used could not be decoded, and so equals another.
    """

    def __init__(
        self,
        layout: ColumnRoles,
        sources: Mapping[str, ChannelSource],
        skipped: Skipped,
        *,
        channels: Sequence[Channel],
        label: str,
        max_bytes: int | None,
        units: dict[str, str],
    ) -> None:
        self._layout = layout
        self._sources = sources
        self._skipped = skipped
        self._label = label
        self._max_bytes = max_bytes
        self._units = units
        self._channels = {channel.name: channel for channel in channels}
        values = {label, *(source.field for source in sources.values())}
        self._senders = [column for column in layout.senders if column not in values]
        self._keys = sorted(set(self._senders).union(*(source.where for source in sources.values())))
        used = {*values, *self._keys}
        self._texts = [column for column in layout.columns if column not in used and layout.has_stable_text(column)]
        self._routes: dict[tuple[str, ...], _Route] = {}
        self._tracks: dict[str, dict[str, _Track]] = {}
        self._labeled: defaultdict[str, bytearray] = defaultdict(bytearray)
        self._labels = {"": 0}
        self._channel_bytes = math.inf
        named = sorted({*values, *(key for source in sources.values() for key in source.where)})
        check_distinct(layout.path, named, layout.headings)
        for name in sources.keys() & self._channels.keys():
            _check_unit(layout, sources[name], self._channels[name])
        self.notes = [f"{layout.path}: {note}" for note in note_undecodable(named)]
        self._marks = {name: layout.marks.of(source.field) for name, source in sources.items()}
        self._zones = layout.config.zone_offsets
        self.doubt = ""
        self.doubtful: Counter[str] = Counter()

    @property
    def rules(self) -> str:
        """A text that is equal for two readers if they make the same of the same records."""
        columns = self._label, self._layout.quality, self._senders, self._texts
        return repr((self._sources, self._channels, columns, self._marks, self._zones, self._max_bytes))

    def dump(self) -> list[Any]:
        """Return what has been collected, as plain values."""
        tracks = [
            [track.machine, track.name, track.packed, track.sender, track.is_mixed, track.spans, track.texts]
            for tracks in self._tracks.values()
            for track in tracks.values()
        ]
        skipped = [[*key, count] for key, count in self._skipped.items()]
        return [tracks, self._labeled, self._labels, self._units, skipped, self.doubt, self.doubtful]

    def restore(self, dumped: list[Any]) -> None:
        """Continue after the `dump` of a reader with the same `rules`."""
        tracks, labeled, self._labels, self._units, skipped, self.doubt, doubtful = dumped
        for machine, name, packed, *notes in tracks:
            track = self._track(machine, name)
            track.packed += packed
            track.sender, track.is_mixed, track.spans, track.texts = notes
        self._labeled.update({machine: bytearray(packed) for machine, packed in labeled.items()})
        self._skipped.update({(name, Cause(cause)): count for name, cause, count in skipped})
        self.doubtful.update(doubtful)

    def add(self, batch: Batch) -> None:
        """Keep the records' readings, or count why they are skipped. An empty cell is not a reading."""
        senders = self._assign(batch)
        cells = _Cells(batch, np.concatenate([[], *(rows for parts in senders.values() for rows, _ in parts)]))
        labels = batch.column(self._label) if self._label else []
        errors: dict[int, _Error] = {}
        if self._layout.quality:
            is_bad = map(self._layout.is_bad, batch.column(self._layout.quality))
            errors |= dict.fromkeys(itertools.compress(itertools.count(), is_bad), SkippedError(Cause.BAD_QUALITY))
        texts = batch.texts(self._texts)
        label_times: defaultdict[str, Array] = defaultdict(lambda: np.full(len(batch.rows), np.nan))
        for track, parts in senders.items():
            rows, readings = self._read(track, cells, np.sort(np.concatenate([rows for rows, _ in parts])), errors)
            track.packed += readings.tobytes()
            for sent, sender in parts:
                if len(rows) and (len(parts) == 1 or np.isin(sent, rows).any()):
                    track.note_sender(sender)
            times = readings["time"]
            end = 0
            for values, run in itertools.groupby(map(texts.__getitem__, rows.tolist()) if texts else ()):
                start, end = end, end + len(list(run))
                track.note_texts(list(values), float(times[start]), float(times[end - 1]))
            if labels:
                label_times[track.machine][rows] = times
        for machine, times in label_times.items():
            self._add_labels(machine, times, labels)
        self._trim()

    def _assign(self, batch: Batch) -> dict[_Track, list[tuple[Array, list[str]]]]:
        """Return the rows of each track, by their sender."""
        rows_by_key: defaultdict[tuple[str, ...], list[int]] = defaultdict(list)
        for row, key in enumerate(batch.texts(self._keys)):
            rows_by_key[key].append(row)
        senders = defaultdict(list)
        for key, rows in (rows_by_key or {(): list(range(len(batch.rows)))}).items():
            route = self._routes.get(key) or self._route(key, batch.record(rows[0]))
            for name, error in route.failures:
                self._skip(name, error, batch.lines[rows[0]], len(rows))
            indices = np.array(rows)
            for track, sender in route.targets:
                senders[track].append((indices, sender))
        return senders

    def _read(self, track: _Track, cells: _Cells, rows: Array, row_errors: dict[int, _Error]) -> tuple[Array, Array]:
        """Return those of a track's rows that have a valid reading, and these readings."""
        source = track.source
        column = cells.column(source.field)
        rows = rows[column[rows] != ""]
        all_times, time_errors = cells.times(source, self._zones)
        times = all_times[rows]
        if row_errors:
            times[np.isin(rows, list(row_errors))] = np.nan
        numbers = parse_plain(column[rows].tolist(), self._marks[track.name])
        with np.errstate(all="ignore"):
            values = np.full(len(rows), np.nan) if numbers is None else np.array(numbers) * source.scale + source.offset
        low, high = track.range
        is_valid = (np.abs(values) < payloads.MAX_VALUE_MAGNITUDE) & (low <= values) & (values <= high)
        is_valid &= ~np.isnan(times)
        # The rules for one cell decide about all that are not plainly valid.
        unclear = np.flatnonzero(~is_valid)
        for index, row in zip(unclear.tolist(), rows[unclear].tolist(), strict=True):
            cell = column[row]
            error = cell if isinstance(cell, SkippedError) else row_errors.get(row) or time_errors.get(row)
            try:
                if error is None:
                    values[index] = self._value(cell, track)
                    is_valid[index] = True
                    continue
            except (SkippedError, DoubtError) as value_error:
                error = value_error
            self._skip(track.name, error, cells.batch.lines[row])
        return rows[is_valid], _pack(times[is_valid], values[is_valid])

    def _skip(self, name: str, error: _Error, line: int, count: int = 1) -> None:
        if isinstance(error, DoubtError):
            self.doubt = self.doubt or f"{self._layout.path}: line {line}, channel {name}: {error}"
            self.doubtful[name] += count
        self._skipped[name, error.cause if isinstance(error, SkippedError) else Cause.AMBIGUOUS] += count

    def readings(self) -> dict[str, dict[str, Array]]:
        """Return `READING_DTYPE` arrays in time order, by machine and channel. Call this once, after the last `add`."""
        by_machine: dict[str, dict[str, Array]] = {}
        for machine, tracks in sorted(self._tracks.items()):
            for name, track in tracks.items():
                readings = np.frombuffer(track.packed, READING_DTYPE)
                track.packed = bytearray()
                if track.is_mixed or track.has_parallel_texts():
                    self._skipped[name, Cause.AMBIGUOUS] += len(readings)
                elif len(readings := drop_ambiguous(readings, name, self._skipped)):
                    by_machine.setdefault(machine, {})[name] = readings
        return by_machine

    def stretches(self, machine: str, period: float, classes: Collection[str] = ()) -> list[Stretch]:
        """Return a stretch per label. Each lasts until the next label, and the last ends ``period`` after its row.

        A word for a gap is no label, unless it means normal or is one of the model's ``classes``.

        Raises:
            DataError: a label could not be decoded, and may be one of the ``classes``.
        """
        garbled = next((label for label in self._labels if UNDECODABLE in label), "")
        if garbled and not all(map(str.isascii, classes)):
            raise DataError(DataProblem.UNFIT, f"{self._layout.path}: the label {explain_undecodable(garbled)}")
        if not self._labeled[machine]:
            return []
        labels = np.frombuffer(self._labeled[machine], READING_DTYPE)
        labels = labels[np.argsort(labels["time"], kind="stable")]
        names = list(self._labels)
        first_spellings: dict[str, int] = {}
        numbers = [first_spellings.setdefault(name_key(name), number) for number, name in enumerate(names)]
        labels["value"] = np.take(numbers, labels["value"].astype(np.intp))
        changes = labels[np.diff(labels["value"], prepend=-1) != 0].tolist()
        ends = [since for since, _ in changes[1:]]
        ends.append(float(labels["time"][-1]) + period)
        stretches = []
        for (since, number), before in zip(changes, ends, strict=True):
            stretch = Stretch(since, before, names[int(number)])
            if not is_gap(stretch.label) or stretch.is_normal or find_name(stretch.label, classes):
                stretches.append(stretch)
        return stretches

    def _route(self, key: tuple[str, ...], record: Record) -> _Route:
        route = _Route()
        for name, source in self._sources.items():
            try:
                machine = selection.select(record, source.where)
                for column, value in source.where.items():
                    is_needed = machine is not None if has_wildcard(value) else not str(value).isascii()
                    if is_needed and UNDECODABLE in (text := text_at(record, column)):
                        raise DoubtError(explain_undecodable(text))
                if machine is not None:
                    sender = [text_at(record, column) for column in self._senders if column not in source.where]
                    route.targets.append((self._track(machine, name), sender))
            except (SkippedError, DoubtError) as error:
                route.failures.append((name, error))
        if len(self._routes) < _MAX_CACHED_ROUTES:
            self._routes[key] = route
        return route

    def _track(self, machine: str, name: str) -> _Track:
        if machine not in self._tracks and self._max_bytes is not None:
            if len(self._tracks) == MAX_MACHINES_PER_DEVICE:
                raise SkippedError(Cause.TOO_MANY_MACHINES)
            self._channel_bytes = self._max_bytes // (len(self._tracks) + 1) // len(self._sources)
        valid_range = self._channels[name].range if name in self._channels else (-math.inf, math.inf)
        tracks = self._tracks.setdefault(machine, {})
        return tracks.setdefault(name, _Track(machine, name, self._sources[name], valid_range))

    def _value(self, cell: Any, track: _Track) -> float:
        if isinstance(cell, str):
            cell = self._parse(cell, track)
        value = payloads.number_of(cell, track.source.scale, track.source.offset)
        if not track.range[0] <= value <= track.range[1]:
            raise SkippedError(Cause.OUT_OF_RANGE)
        return value

    def _parse(self, cell: str, track: _Track) -> float:
        try:
            value, unit = parse_quantity(cell, self._marks[track.name])
        except DoubtError:
            raise
        except ValueError:
            raise SkippedError(Cause.NOT_A_NUMBER) from None
        if not unit:
            return value
        if track.name not in self._units:
            channel = self._channels.get(track.name)
            target_unit = channel.unit if channel and track.source.scale == 1 else unit
            self._units[track.name] = unit if log_units.convert(value, unit, target_unit) is None else target_unit
        if (converted := log_units.convert(value, unit, self._units[track.name])) is None:
            raise SkippedError(Cause.AMBIGUOUS)
        return converted

    def _add_labels(self, machine: str, times: Array, labels: list[Any]) -> None:
        """Store the label of each row that has a time, as a reading whose value is the label's index."""
        rows = np.flatnonzero(~np.isnan(times))
        numbers = []
        for value, run in itertools.groupby(map(labels.__getitem__, rows.tolist())):
            count = len(list(run))
            try:
                label = "" if isinstance(value, SkippedError) else payloads.label_of(value)
                if label not in self._labels and len(self._labels) > _MAX_DISTINCT_LABELS:
                    raise SkippedError(Cause.BAD_LABEL)
            except SkippedError as error:
                self._skipped[LABELS_CHANNEL, error.cause] += count
                label = ""
            numbers += [self._labels.setdefault(label, len(self._labels))] * count
        self._labeled[machine] += _pack(times[rows], numbers).tobytes()

    def _trim(self) -> None:
        """Drop the earliest readings and labels that exceed the memory limit."""
        stores = [(track.name, track.packed, 1) for tracks in self._tracks.values() for track in tracks.values()]
        # A long table has a label for each reading of every channel, so labels get the space of all channels.
        stores += [(LABELS_CHANNEL, packed, len(self._sources)) for packed in self._labeled.values()]
        for name, packed, channels in stores:
            if (excess := len(packed) - channels * self._channel_bytes) > 0:
                count = math.ceil(excess / _READING_STRUCT.size)
                del packed[: count * _READING_STRUCT.size]
                self._skipped[name, Cause.NOT_STORED] += count


class _Cells:
    """A batch's columns as arrays, which its tracks share. Only the times of the ``wanted`` rows are needed."""

    def __init__(self, batch: Batch, wanted: Array) -> None:
        self.batch = batch
        self._wanted = np.flatnonzero(np.bincount(wanted.astype(np.intp))).tolist()
        self._columns: dict[str, Array] = {}
        self._times: dict[tuple[str, str], tuple[Array, dict[int, _Error]]] = {}

    def column(self, path: str) -> Array:
        if path not in self._columns:
            self._columns[path] = np.fromiter(self.batch.column(path), object, len(self.batch.rows))
        return self._columns[path]

    def times(self, source: ChannelSource, zones: Mapping[str, int]) -> tuple[Array, dict[int, _Error]]:
        """Return each row's time or NaN, and the errors of the rows that have none."""
        key = source.time, source.time_format
        if key not in self._times:
            cells = self.batch.times(source.time)
            times = log_times.parse_iso_times(cells, source.time_format)
            errors: dict[int, _Error] = {}
            if times is None:
                times = np.full(len(cells), np.nan)
                for cell, run in itertools.groupby(self._wanted, cells.__getitem__):
                    try:
                        time = log_times.parse_time(cell, source.time_format, zones)
                    except (SkippedError, DoubtError) as error:
                        errors |= dict.fromkeys(run, error)
                        continue
                    for row in run:
                        times[row] = time
            self._times[key] = times, errors
        return self._times[key]


def _pack(times: Array, values: Array | list[int]) -> Array:
    readings = np.empty(len(times), READING_DTYPE)
    readings["time"], readings["value"] = times, values
    return readings


def drop_ambiguous(readings: Array, name: str, skipped: Skipped) -> Array:
    """Return a channel's `READING_DTYPE` array, sorted and without duplicates. Skip times with several values."""
    readings = readings[np.argsort(readings["time"], kind="stable")]
    times = readings["time"]
    is_repeated = np.diff(times, prepend=-np.inf) == 0
    has_changed = np.diff(readings["value"], prepend=0) != 0
    is_ambiguous = np.isin(times, times[is_repeated & has_changed])
    if is_ambiguous.any():
        skipped[name, Cause.AMBIGUOUS] += int(is_ambiguous.sum())
    unique: Array = readings[~is_repeated & ~is_ambiguous]
    return unique


def _check_unit(layout: ColumnRoles, source: ChannelSource, channel: Channel) -> None:
    """Raise `DataError` if a heading names another unit than the model's, and no setting says how to read it."""
    is_configured = source.unit or (source.scale, source.offset) != (1, 0)
    if not is_configured and log_units.contradicts(split_unit(source.field)[1], channel.unit):
        raise DataError(
            DataProblem.UNFIT,
            f'{layout.path} has the column {source.field!r}, but the model takes {channel.name} in "{channel.unit}". '
            f"Convert it with `scale` and `offset` in data.sensors.channels.{channel.name}, and set its `unit`",
        )
