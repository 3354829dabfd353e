"""Read unmodified exported sensor logs with the reader that devices use, and report every assumption."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

import numpy as np

from fleetfed.sdk.backtest import columns
from fleetfed.sdk.backtest.columns import Hints
from fleetfed.sdk.backtest.grouping import Part, group_parts
from fleetfed.sdk.backtest.proposal import propose
from fleetfed.shared import toml_text
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.formats import listing
from fleetfed.shared.data.formats.errors import data_errors
from fleetfed.shared.data.names import first_names
from fleetfed.shared.data.readings.logs import SUFFIXES, complete_sources, log_times
from fleetfed.shared.data.readings.logs.layout import ColumnRoles, split_unit
from fleetfed.shared.data.readings.logs.reader import LogReader, drop_ambiguous
from fleetfed.shared.data.readings.logs.records import read_batches
from fleetfed.shared.data.readings.payloads import ANY_CHANNEL, LABELS_CHANNEL, Cause, Skipped
from fleetfed.shared.data.readings.recording import Recording, Stretch
from fleetfed.shared.data.sensor_config import ChannelSource
from fleetfed.shared.data.text.lines import count_lines, read_blocks
from fleetfed.shared.errors import ConfigError, DataError
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.series import Series

__all__ = ["Exports", "Hints", "read_exports"]

_STRAY_TIMESTAMP_DISTANCE_SECONDS: Final = 365 * 86_400
_MAX_STRAY_TIMESTAMP_FRACTION: Final = 0.01
_CHANNEL_EARLY_END_FRACTION_OF_LOG: Final = 0.9


@dataclass
class Exports:
    """The content of some logs.

    Attributes:
        machines: each machine's recording, keyed by a non-empty name. Each has all channels, in time order.
        description: the proposed detector definition as TOML; empty if the caller passed ``series``.
        settings: the ``[data]`` table with which a device reads the first file, as TOML. It is empty if that file
            lacks a channel.
        assumptions: sentences for the user, which include the counts of skipped input.
    """

    machines: dict[str, Recording]
    description: str
    settings: str
    assumptions: list[str]


@dataclass
class _Log:
    layout: ColumnRoles
    label: str
    sources: dict[str, ChannelSource]


def read_exports(
    paths: Sequence[Path],
    hints: Hints,
    *,
    series: Series | None = None,
    config: DataConfig | None = None,
    classes: Sequence[str] = (),
    progress: Callable[[float], object] = lambda _: None,
) -> Exports:
    """Read all readings and labels, without a device's limits on memory and machines.

    Args:
        paths: files, or directories that are searched for logs.
        hints: command-line options that override what would be guessed, such as the time column.
        series: the channels to read. If it is None, a detector definition is proposed from the logs.
        config: a device's ``[data]`` table. Its channel settings are used only if the device reads a log file instead
            of listening for messages.
        classes: the names of the model's classes, which are labels even if they are words for a gap.
        progress: called with the fraction that has been read, from 0 to 1.

    Raises:
        ConfigError: a file is unusable, or a guess could be wrong. The message names the option to pass.
    """
    _check_hints(hints, series)
    notes: list[str] = []
    skipped = Skipped()
    config = config or DataConfig()
    config = replace(
        config,
        encoding=hints.encoding or config.encoding,
        decimal=hints.decimal or config.decimal,
        zones=tuple(hints.zones) or config.zones,
    )
    try:
        logs, units = _plan_reading(_open_logs(paths, config, notes), hints, series, config, notes)
        notes += _describe_numbers(logs)
        parts = _read(logs, series, units, skipped, progress)
        notes += (f"{note}." for part in parts for note in part.reader.notes)
    except DataError as error:
        raise ConfigError(str(error)) from error
    groups = group_parts(parts, hints.files, notes) if parts else {}
    joined = {name: readings for name, group in sorted(groups.items()) if (readings := _join(group, skipped))}
    _check_readings(joined, logs[0].layout, skipped)
    joined = {name: _without_stray_times(readings, skipped) for name, readings in joined.items()}
    notes.append(_describe_span(joined))
    if series is None:
        texts = {name for name, cause in skipped if cause is Cause.NOT_A_NUMBER}
        description, period, channels = propose(list(joined.values()), units, hints, notes, texts=texts)
    else:
        description = ""
        period = series.period
        channels = series.names
    machines = {}
    incomplete = []
    for name, readings in joined.items():
        if missing := [channel for channel in channels if channel not in readings]:
            incomplete.append(f"{name!r} has no valid reading of {first_names(missing)}")
        else:
            machines[name] = Recording(
                {channel: readings[channel] for channel in channels}, _labels(groups[name], period, classes)
            )
    counts = _describe_skipped(skipped, channels)
    if not machines:
        raise ConfigError(" ".join([f"{incomplete[0]}.", *counts, "Choose other channels, or pass --files parts"]))
    notes += [f"{problem}, and is left out." for problem in incomplete]
    read_paths = {part.path for part in parts}
    notes += [f"{log.layout.path} has no usable reading." for log in logs if log.layout.path not in read_paths]
    notes += _describe_early_ends(machines)
    faults = {stretch.label for machine in machines.values() for stretch in machine.stretches if not stretch.is_normal}
    if faults and not classes:
        notes.append(f"These labels count as faults: {first_names(sorted(faults))}.")
    return Exports(machines, description, _settings(logs[0], channels), list(dict.fromkeys(notes + counts)))


def _check_hints(hints: Hints, series: Series | None) -> None:
    if hints.files not in ("", "machines", "parts"):
        raise ConfigError(f"--files must be machines or parts, but is {hints.files!r}")
    if hints.period and not 0.01 <= hints.period <= 86_400:
        raise ConfigError(f"--period must be 0.01 to 86400 seconds, but is {hints.period:g}")
    if series is not None and (hints.channels or hints.period not in (0, series.period)):
        raise ConfigError("the description sets the channels and the period. Edit it, and omit --channel and --period")


def _open_logs(paths: Sequence[Path], config: DataConfig, notes: list[str]) -> list[ColumnRoles]:
    log_files = []
    ignored = []
    for path in paths:
        if not path.exists():
            raise ConfigError(f"{path}: no such file or directory")
        if not path.is_dir():
            log_files.append(path)
            continue
        with data_errors(path):
            entries = sorted(listing.files(path))
        for name, size, _ in entries:
            file = path / name
            is_table = any(suffix.lower() in SUFFIXES for suffix in file.suffixes)
            if is_table and size and file.stem.upper() not in ("README", "LICENSE"):
                log_files.append(file)
            else:
                ignored.append(file.name)
    layouts = [
        ColumnRoles(path, config)
        for path in dict.fromkeys(log_file.parent.resolve() / log_file.name for log_file in log_files)
    ]
    ignored += [layout.path.name for layout in layouts if not layout.columns]
    if ignored:
        notes.append(f"Not read, because they are empty or not tables: {first_names(ignored)}.")
    layouts = [layout for layout in layouts if layout.columns]
    if not layouts:
        raise ConfigError(f"{', '.join(map(str, paths))}: found no rows. Pass CSV files with a header, or JSON Lines")
    for layout in layouts:
        if any(map(log_times.is_date, layout.columns)):
            raise ConfigError(f"{layout.path} begins with readings. Add a first line with the columns' names")
    return layouts


def _describe_numbers(logs: list[_Log]) -> list[str]:
    meanings = {",": "Numbers have decimal commas.", ".": "Commas in numbers separate thousands."}
    columns = [(log.layout.marks, source.field) for log in logs for source in log.sources.values()]
    found = {marks.of(field) for marks, field in columns if field in marks.signs and marks.signs[field][","]}
    return [sentence for mark, sentence in meanings.items() if mark in found]


def _plan_reading(
    layouts: list[ColumnRoles], hints: Hints, series: Series | None, config: DataConfig, notes: list[str]
) -> tuple[list[_Log], dict[str, str]]:
    """Return how to read each file, and the unit of each channel."""
    configured = _configured_sources(config, series, notes)
    for source in configured.values():
        machine = next((column for column, value in source.where.items() if value == "+"), "")
        hints = replace(
            hints,
            time_column=hints.time_column or source.time,
            time_format=hints.time_format or source.time_format,
            machine_column=hints.machine_column or machine,
        )
    configured_label = "" if config.label == DataConfig().label else config.label_columns[0]
    times = columns.choose_times(layouts, hints, notes)
    labels = columns.choose_labels(layouts, hints.label_column or configured_label, notes)
    if series is not None:
        hints = replace(hints, channels=series.names)
    needs_search = not configured or any(name not in configured for name in hints.channels)
    logs = []
    for layout, time_source, label in zip(layouts, times, labels, strict=True):
        logs.append(
            _Log(layout, label, columns.find_sources(layout, time_source, label, hints, notes) if needs_search else {})
        )
    names = columns.name_channels([heading for log in logs for heading in log.sources])
    if series is not None:
        remedy = "Correct the description, or set `field` or `where` in the device's settings"
        names = {columns.find_heading(name, names, remedy): name for name in series.names if name not in configured}
    elif hints.channels:
        requested = [
            columns.find_heading(channel, names, "Correct --channel")
            for channel in hints.channels
            if channel not in configured
        ]
        names = {heading: names[heading] for heading in requested}
    configured = {name: source for name, source in configured.items() if not hints.channels or name in hints.channels}
    for log, time_source in zip(logs, times, strict=True):
        log.sources = {names[heading]: source for heading, source in log.sources.items() if heading in names}
        hinted = {name: _with_hints(source, time_source, hints, log.layout) for name, source in configured.items()}
        log.sources |= complete_sources(hinted, log.layout)
    units = {name: split_unit(heading)[1] for heading, name in names.items()}
    return logs, units | {name: source.unit for name, source in configured.items()}


def _configured_sources(config: DataConfig, series: Series | None, notes: list[str]) -> dict[str, ChannelSource]:
    if config.sensors is None:
        return {}
    if config.listens:
        notes.append("The device reads live messages, not logs, so its `field`, `scale` and `offset` are not applied.")
        return {}
    if series is not None and (problem := config.sensors.find_mismatch(series.units)):
        raise ConfigError(problem)
    return config.sensors.channels


def _with_hints(source: ChannelSource, time_source: ChannelSource, hints: Hints, layout: ColumnRoles) -> ChannelSource:
    where = dict(source.where)
    if hints.machine_column and not source.has_wildcard:
        where.setdefault(columns.named_column(layout, hints.machine_column, "--machine-column"), "+")
    return replace(
        source,
        where=where,
        time=source.time or time_source.time,
        time_format=source.time_format or time_source.time_format,
    )


def _read(
    logs: list[_Log],
    series: Series | None,
    units: dict[str, str],
    skipped: Skipped,
    progress: Callable[[float], object],
) -> list[Part]:
    """Read all files, and add the units in their cells to ``units``."""
    parts = []
    channels = series.channels if series else ()
    cell_units: dict[str, str] = {}
    for index, log in enumerate(logs):
        path = log.layout.path
        with data_errors(path):
            line_count = count_lines(read_blocks(path, log.layout.config.encoding))
        reader = LogReader(
            log.layout, log.sources, skipped, channels=channels, label=log.label, max_bytes=None, units=cell_units
        )
        for batch in read_batches(path, log.layout.config.encoding, skipped):
            reader.add(batch)
            if reader.doubt:
                raise ConfigError(reader.doubt)
            progress((index + min(batch.lines[-1] / line_count, 1)) / len(logs))
        parts += [Part(path, machine, readings, reader) for machine, readings in reader.readings().items()]
    units |= cell_units
    progress(1.0)
    return parts


def _join(parts: list[Part], skipped: Skipped) -> dict[str, Array]:
    if len(parts) == 1:
        return parts[0].readings
    joined = {}
    for name in dict.fromkeys(name for part in parts for name in part.readings):
        readings = np.concatenate([part.readings[name] for part in parts if name in part.readings])
        if len(readings := drop_ambiguous(readings, name, skipped)):
            joined[name] = readings
    return joined


def _without_stray_times(readings: dict[str, Array], skipped: Skipped) -> dict[str, Array]:
    """Skip a few readings that are over a year from all others, such as those of a logger whose clock was not set."""
    times = max(readings.values(), key=len)["time"]
    trimmed_count = int(_MAX_STRAY_TIMESTAMP_FRACTION * len(times))
    first, last = (
        times[trimmed_count] - _STRAY_TIMESTAMP_DISTANCE_SECONDS,
        times[-1 - trimmed_count] + _STRAY_TIMESTAMP_DISTANCE_SECONDS,
    )
    filtered = {name: values[(values["time"] >= first) & (values["time"] <= last)] for name, values in readings.items()}
    for name, values in readings.items():
        if len(filtered[name]) < len(values):
            skipped[name, Cause.BAD_TIME] += len(values) - len(filtered[name])
    return {name: values for name, values in filtered.items() if len(values)}


def _describe_span(machines: dict[str, dict[str, Array]]) -> str:
    ends = np.concatenate([values["time"][[0, -1]] for readings in machines.values() for values in readings.values()])
    first, last = (datetime.fromtimestamp(seconds, UTC) for seconds in (ends.min(), ends.max()))
    return f"The logs run from {first:%Y-%m-%d %H:%M} to {last:%Y-%m-%d %H:%M}. If that is wrong, pass --time-format."


def _describe_early_ends(machines: dict[str, Recording]) -> list[str]:
    """Name the channels that fall silent long before their machine does, as after a column was renamed."""
    notes = []
    for machine, recording in machines.items():
        start = min(readings["time"][0] for readings in recording.readings.values())
        ends = {name: readings["time"][-1] for name, readings in recording.readings.items()}
        for name, end in ends.items():
            if end - start < _CHANNEL_EARLY_END_FRACTION_OF_LOG * (max(ends.values()) - start):
                notes.append(f"{machine!r} has no reading of {name} after {datetime.fromtimestamp(end, UTC):%F %R}.")
    return notes


def _check_readings(machines: dict[str, dict[str, Array]], layout: ColumnRoles, skipped: Skipped) -> None:
    """Raise `ConfigError` if most of a channel's readings were skipped.

    A daylight saving change also makes readings ambiguous, but too few to trigger this error.
    """
    for (name, cause), count in skipped.items():
        if count <= sum(len(readings.get(name, ())) for readings in machines.values()):
            continue
        if cause is Cause.AMBIGUOUS:
            problem = (
                f"{count} readings of {name} are ambiguous: they have different values for the same timestamp, "
                "or different senders or units"
            )
            column_names = first_names(list(layout.columns))
            raise ConfigError(
                f"{problem}. Pass --machine-column, --files machines or --time-column (found {column_names}). "
                "If one sensor "
                "has several readings a second, export the times with milliseconds. In Grafana, turn off Formatted data"
            )
        if cause is Cause.BAD_TIME and (not machines or any(name in readings for readings in machines.values())):
            remedy = 'Pass --time-column, or a --time-format such as "%d/%m/%Y %H:%M"'
            raise ConfigError(f"the times of {count} readings of {name} cannot be read. {remedy}")
    if not machines:
        problem = f"{layout.path} has no valid reading (found {first_names(list(layout.columns))})."
        counts = _describe_skipped(skipped, [name for name, _ in skipped])
        raise ConfigError(" ".join([problem, *counts, "Check the channels and their ranges"]))


def _labels(parts: list[Part], period: float, classes: Sequence[str]) -> list[Stretch]:
    """Return a machine's labels in order. A fault that spans two files is one stretch."""
    merged: list[Stretch] = []
    for stretch in sorted(
        labeled for part in parts for labeled in part.reader.stretches(part.machine, period, classes)
    ):
        if merged and merged[-1].label == stretch.label and stretch.since <= merged[-1].before + period:
            merged[-1] = merged[-1]._replace(before=max(stretch.before, merged[-1].before))
        else:
            merged.append(stretch)
    return merged


def _describe_skipped(skipped: Skipped, channels: Sequence[str]) -> list[str]:
    counts: dict[Cause, list[str]] = {}
    for (name, cause), count in sorted(skipped.items()):
        if name in (*channels, ANY_CHANNEL, LABELS_CHANNEL):
            counts.setdefault(cause, []).append(f"{count}" if name == ANY_CHANNEL else f"{count} of {name}")
    return [f"Skipped as {cause}: {', '.join(entries)}." for cause, entries in counts.items()]


def _settings(log: _Log, channels: Sequence[str]) -> str:
    if not log.sources.keys() >= set(channels):
        return ""
    defaults = asdict(ChannelSource())
    tables = {}
    for name in channels:
        tables[name] = {key: value for key, value in asdict(log.sources[name]).items() if value != defaults[key]}
    data: dict[str, Any] = {"path": str(log.layout.path)}
    for name in ("encoding", "decimal", "zones"):
        if (value := getattr(log.layout.config, name)) != getattr(DataConfig(), name):
            data[name] = value
    if log.label:
        data["label"] = log.label
    comment = "# This reads the first log. For live readings, see docs/tutorials/sensors.md.\n"
    return comment + toml_text.dumps({"data": data | {"sensors": {"channels": tables}}})
