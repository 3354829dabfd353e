"""Read a device's log of timed readings: a CSV file or JSON Lines, with a row per time or a row per reading."""

from __future__ import annotations

import functools
import math
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.readings import log_times
from fleetfed.shared.data.readings.layout import Layout, best_matches
from fleetfed.shared.data.readings.log_reader import LogReader
from fleetfed.shared.data.readings.log_records import read_records
from fleetfed.shared.data.readings.payloads import Skipped
from fleetfed.shared.data.readings.recording import Recording
from fleetfed.shared.data.readings.selection import key_of
from fleetfed.shared.data.sensor_config import ChannelSource
from fleetfed.shared.data.text_table import first_names
from fleetfed.shared.errors import DataError, DataProblem
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.series import Series


def is_log(path: Path, config: DataConfig, card: ModelCard) -> bool:
    """Return whether a file has a time column, and rows that are too short to be whole windows."""
    if not path.is_file():
        return False
    try:
        layout = Layout(path)
    except DataError:
        return False
    lists = {name for name, cells in layout.columns.items() if cells and isinstance(cells[0], list)}
    scalars = layout.columns.keys() - lists
    has_windows = config.x in lists or len(layout.columns) > math.prod(card.input_shape)
    has_channels = card.series is not None and all(best_matches(name, scalars) for name in card.series.names)
    return bool(layout.time) and (has_channels or not has_windows)


def read_log(path: Path, config: DataConfig, series: Series, skipped: Skipped) -> dict[str, Recording]:
    """Return the recording of each machine. A time without an offset counts as UTC.

    Raises:
        DataError: the file is missing or has no time column, or its dates or the names of its columns are ambiguous.
    """
    layout = Layout(path)
    configured = config.sensors.channels if config.sensors else {}
    sources = complete_sources({name: configured.get(name, ChannelSource()) for name in series.names}, layout)
    if layout.columns and not all(source.time for source in sources.values()):
        problem = f"{path} has no column named time (found {first_names(list(layout.columns))})"
        raise DataError(DataProblem.UNFIT, f"{problem}. Set `time` for each of data.sensors.channels")
    format_of = functools.cache(functools.partial(_date_format, layout))
    for name, source in sources.items():
        sources[name] = replace(source, time_format=source.time_format or format_of(source.time))
    label = layout.find([key_of(name) for name in config.label_columns])
    reader = LogReader(
        layout, sources, skipped, channels=series.channels, label=label, max_bytes=config.readings_bytes, units={}
    )
    for record in read_records(path, skipped):
        reader.add(record)
    return {
        name: Recording(readings, reader.stretches(name, series.period)) for name, readings in reader.readings().items()
    }


def complete_sources(configured: Mapping[str, ChannelSource], layout: Layout) -> dict[str, ChannelSource]:
    """Fill in each channel's ``field``, ``where`` and ``time`` from the names of the columns and tags.

    Raises:
        DataError: several columns or tags fit a channel's name.
    """
    tags: list[str] = []
    sources = {}
    for name, source in configured.items():
        field = source.field or _only_match(name, list(layout.columns), layout) or layout.value or name
        where = dict(source.where)
        if field == layout.value and layout.tag not in where:
            tags = tags or [combination[layout.tag] for combination in layout.combinations([layout.tag])]
            tag = _only_match(name, tags, layout)
            is_chosen = source.field or best_matches(name, [field]) or any(value != "+" for value in where.values())
            if tag or not is_chosen:
                where[layout.tag] = tag or name
        sources[name] = replace(source, field=field, where=where, time=source.time or layout.time)
    return sources


def _only_match(name: str, candidates: list[str], layout: Layout) -> str:
    matches = best_matches(name, candidates)
    if len(matches) > 1:
        problem = f"{layout.path}: {first_names(matches)} all fit the channel {name}"
        raise DataError(DataProblem.UNFIT, f"{problem}. Choose one with `field` or `where` in data.sensors.channels")
    return matches[0] if matches else ""


def _date_format(layout: Layout, column: str) -> str:
    example = layout.ambiguous_date(column)
    if not example:
        return log_times.YEAR_FIRST_FORMAT if log_times.begins_with_year(layout.times(column)) else ""
    if symmetric := log_times.symmetric_format(layout.times(column)):
        return symmetric
    formats = layout.date_formats(column)
    if len(formats) != 1:
        remedy = f"Set `time_format` to {log_times.format_choices(example)} for each of data.sensors.channels"
        raise DataError(DataProblem.UNFIT, f"{layout.path}: the dates may begin with the day or the month. {remedy}")
    return formats.pop()
