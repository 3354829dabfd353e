"""Collect the readings and labels of one log, and leave out those that are ambiguous."""

from __future__ import annotations

import math
import struct
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import numpy as np

from fleetfed.shared.data.readings import log_numbers, log_times, payloads, selection
from fleetfed.shared.data.readings.layout import Layout, text_at
from fleetfed.shared.data.readings.log_records import Record
from fleetfed.shared.data.readings.payloads import LABELS_CHANNEL, Cause, Skipped, SkippedError
from fleetfed.shared.data.readings.recording import READING_DTYPE, Stretch
from fleetfed.shared.data.sensor_config import MAX_MACHINES_PER_DEVICE, ChannelSource
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.series import Channel

_MAX_DISTINCT_LABELS: Final = 65_536
_MAX_CACHED_ROUTES: Final = 4096
_MAX_TRACKED_SAME_TEXT_SPANS: Final = 256
_MIN_SUMMED_TO_ELAPSED_TIME_RATIO: Final = 1.25
_READING_STRUCT: Final = struct.Struct("<df")


@dataclass(slots=True)
class _Track:
    """One channel of one machine. It is mixed if it has readings of several senders."""

    machine: str
    name: str
    source: ChannelSource
    range: tuple[float, ...]
    packed: bytearray = field(default_factory=bytearray)
    sender: tuple[str, ...] | None = None
    is_mixed: bool = False
    spans: list[list[float]] = field(default_factory=list)
    texts: list[Any] | None = None

    def note_texts(self, texts: list[Any], time: float) -> None:
        """Extend the span of time in which the log's unused text columns have these values."""
        if texts == self.texts:
            self.spans[-1][1] = time
        elif len(self.spans) < _MAX_TRACKED_SAME_TEXT_SPANS:
            self.texts = texts
            self.spans.append([time, time])

    def has_parallel_texts(self) -> bool:
        """Return whether the spans of `note_texts` mostly overlap. The texts then name several machines, not states."""
        if not 1 < len(self.spans) < _MAX_TRACKED_SAME_TEXT_SPANS:
            return False
        return bool(np.abs(np.diff(self.spans)).sum() > _MIN_SUMMED_TO_ELAPSED_TIME_RATIO * np.ptp(self.spans))


@dataclass(slots=True)
class _Route:
    """What happens to all records that name the same tag and machine."""

    targets: list[tuple[_Track, tuple[str, ...]]] = field(default_factory=list)
    failures: list[tuple[str, Cause]] = field(default_factory=list)


class LogReader:
    """Collects the readings and labels in the records of one file.

    Args:
        layout: the file's columns.
        sources: the source of each channel, with ``field`` and ``time`` set.
        skipped: counts the skipped input.
        channels: the ranges and units, as far as they are known.
        label: the column of the labels, if there is one.
        max_bytes: a device's limit, beyond which the earliest readings in the file are dropped. None keeps all readings
            of all machines.
        units: receives the unit of each channel whose cells have one. The readers of related files share it.
    """

    def __init__(
        self,
        layout: Layout,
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

    def add(self, record: Record) -> None:
        """Keep a record's readings, or count why they are skipped. An empty cell is not a reading."""
        route = self._route(record)
        for failure in route.failures:
            self._skipped[failure] += 1
        is_bad = self._layout.quality and self._layout.is_bad(record)
        times: dict[str, float] = {}
        labeled = None
        texts = [record.get(column) for column in self._texts]
        for track, sender in route.targets:
            source = track.source
            try:
                cell = record.get(source.field) or payloads.pick(record, source.field)
                if cell == "":
                    continue
                if is_bad:
                    raise SkippedError(Cause.BAD_QUALITY)
                if source.time not in times:
                    raw_time = log_times.time_cell(record, source.time)
                    times[source.time] = log_times.parse_time(raw_time, source.time_format)
                track.packed += _READING_STRUCT.pack(times[source.time], self._value(cell, track))
            except SkippedError as error:
                self._skipped[track.name, error.cause] += 1
                continue
            if track.sender != sender:
                track.is_mixed = track.sender is not None
                track.sender = sender
            if texts:
                track.note_texts(texts, times[source.time])
            if len(track.packed) > self._channel_bytes:
                self._trim(track.name, track.packed, self._channel_bytes)
            labeled = track.machine, times[source.time]
        if labeled and self._label:
            self._add_label(*labeled, record.get(self._label))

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

    def stretches(self, machine: str, period: float) -> list[Stretch]:
        """Return a stretch per label. Each lasts until the next label, and the last ends ``period`` after its row."""
        if not self._labeled[machine]:
            return []
        labels = np.frombuffer(self._labeled[machine], READING_DTYPE)
        labels = labels[np.argsort(labels["time"], kind="stable")]
        changes = labels[np.diff(labels["value"], prepend=-1) != 0].tolist()
        ends = [since for since, _ in changes[1:]]
        ends.append(float(labels["time"][-1]) + period)
        names = list(self._labels)
        stretches = []
        for (since, number), before in zip(changes, ends, strict=True):
            if number:
                stretches.append(Stretch(since, before, names[int(number)]))
        return stretches

    def _route(self, record: Record) -> _Route:
        key = tuple([text_at(record, column) for column in self._keys])
        if key in self._routes:
            return self._routes[key]
        route = _Route()
        for name, source in self._sources.items():
            try:
                machine = selection.select(record, source.where)
                if machine is not None:
                    sender = tuple(text_at(record, column) for column in self._senders if column not in source.where)
                    route.targets.append((self._track(machine, name), sender))
            except SkippedError as error:
                route.failures.append((name, error.cause))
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

    def _parse(self, cell: str, track: _Track) -> float | str:
        thousands = self._layout.thousands
        if not thousands or thousands not in cell:
            try:
                return float(cell.replace(",", "."))
            except ValueError:
                pass
        quantity = log_numbers.parse_quantity(cell, thousands)
        if quantity is None:
            return cell
        value, unit = quantity
        if not unit:
            return value
        if track.name not in self._units:
            channel = self._channels.get(track.name)
            target_unit = channel.unit if channel and track.source.scale == 1 else unit
            self._units[track.name] = target_unit if log_numbers.is_convertible(unit, target_unit) else unit
        return log_numbers.convert(value, unit, self._units[track.name])

    def _add_label(self, machine: str, time: float, value: Any) -> None:
        """Store a label as a reading whose value is the label's index."""
        try:
            label = payloads.label_of(value)
            if label not in self._labels and len(self._labels) > _MAX_DISTINCT_LABELS:
                raise SkippedError(Cause.BAD_LABEL)
        except SkippedError as error:
            self._skipped[LABELS_CHANNEL, error.cause] += 1
            label = ""
        self._labeled[machine] += _READING_STRUCT.pack(time, self._labels.setdefault(label, len(self._labels)))
        # A long table has a label for each reading of every channel, so labels get the space of all channels.
        self._trim(LABELS_CHANNEL, self._labeled[machine], self._channel_bytes * len(self._sources))

    def _trim(self, name: str, packed: bytearray, max_bytes: float) -> None:
        while len(packed) > max_bytes:
            del packed[: _READING_STRUCT.size]
            self._skipped[name, Cause.NOT_STORED] += 1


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
