"""Read a device's log of timed readings: a CSV file or JSON Lines, with a row per time or a row per reading."""

from __future__ import annotations

import functools
import logging
import math
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.formats import csv_rows, json_lines
from fleetfed.shared.data.formats.errors import data_errors
from fleetfed.shared.data.names import first_names
from fleetfed.shared.data.readings.logs.layout import ColumnRoles, best_matches
from fleetfed.shared.data.readings.logs.progress import LogProgress
from fleetfed.shared.data.readings.logs.reader import LogReader
from fleetfed.shared.data.readings.logs.records import LogChangedError, Span, read_batches
from fleetfed.shared.data.readings.payloads import Cause, Skipped
from fleetfed.shared.data.readings.recording import Recording
from fleetfed.shared.data.readings.selection import key_of
from fleetfed.shared.data.sensor_config import ChannelSource
from fleetfed.shared.data.text.table import check_decoded
from fleetfed.shared.errors import DataError, DataProblem
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.series import Series
from fleetfed.shared.system.logs import warn_once

_log = logging.getLogger(__name__)

SUFFIXES: Final = (*csv_rows.SUFFIXES, *json_lines.SUFFIXES)
_ATTEMPTS: Final = 3


def is_log(path: Path, config: DataConfig, card: ModelCard) -> bool:
    """Return whether a file has a time column, and rows that are too short to be whole windows."""
    if not path.is_file():
        return False
    try:
        layout = ColumnRoles(path, config)
    except DataError:
        return False
    lists = {name for name, cells in layout.columns.items() if cells and isinstance(cells[0], list)}
    scalars = layout.columns.keys() - lists
    has_windows = config.x in lists or len(layout.columns) > math.prod(card.input_shape)
    has_channels = card.series is not None and all(best_matches(name, scalars) for name in card.series.names)
    return bool(layout.time) and (has_channels or not has_windows)


def read_log(
    path: Path, config: DataConfig, series: Series, skipped: Skipped, classes: Collection[str] = ()
) -> dict[str, Recording]:
    """Return the recording of each machine. If the log has only grown since the last call, only its new part is parsed.

    A reading with several meanings is skipped and counted, unless most of a channel's readings have them.

    Raises:
        DataError: the file is missing or has no time column, or its columns or most of its rows are ambiguous.
    """
    for _ in range(_ATTEMPTS):
        with suppress(LogChangedError):
            return _read_log(path, config, series, skipped, classes)
    remedy = "Write it under a temporary name and rename it when it is complete"
    raise DataError(DataProblem.MISSING, f"{path} was rewritten during each of {_ATTEMPTS} readings. {remedy}")


def _read_log(
    path: Path, config: DataConfig, series: Series, skipped: Skipped, classes: Collection[str]
) -> dict[str, Recording]:
    counts = Skipped()
    with data_errors(path):
        progress = LogProgress(path, config)
        layout = ColumnRoles(path, config)
        if not (layout.columns and progress.whole.end):
            return {}
        sources = _timed_sources(layout, series)
        times = sorted({source.time for source in sources.values() if not source.time_format})
        fields = sorted({source.field for source in complete_sources(sources, layout).values()})
        kinds = [(name, layout.is_text(name)) for name in layout.columns]
        surveyed = repr((times, fields, layout.tag, config.decimal, kinds))
        is_resumed = progress.state.get("surveyed") == surveyed
        if is_resumed:
            layout.restore_survey(progress.state["survey"])
        layout.survey(times, replace(progress.new if is_resumed else progress.whole), fields)
        reader = _plan_reader(layout, sources, series, counts)
        # New lines can change what the old ones mean, as the first day after the 12th does.
        span = progress.whole
        if is_resumed and progress.state["rules"] == reader.rules:
            reader.restore(progress.state.pop("reader"))
            span = progress.new

        def read(span: Span) -> None:
            for batch in read_batches(path, config.encoding, counts, may_grow=True, span=span):
                reader.add(batch)

        read(span)
        state = {"surveyed": surveyed, "survey": layout.dump_survey(), "rules": reader.rules, "reader": reader.dump()}
        progress.save(state, span)
        if progress.has_tail:
            read(progress.tail(span.header))
    machines = reader.readings()
    skipped.update(counts)
    for note in reader.notes:
        warn_once(_log, note)
    for name, count in reader.doubtful.items():
        if count > counts[name, Cause.NOT_STORED] + sum(len(readings.get(name, ())) for readings in machines.values()):
            raise DataError(DataProblem.UNFIT, reader.doubt)
        warn_once(_log, f"readings are skipped as ambiguous, such as {reader.doubt}")
    return {name: Recording(machines[name], reader.stretches(name, series.period, classes)) for name in machines}


def _timed_sources(layout: ColumnRoles, series: Series) -> dict[str, ChannelSource]:
    """Return the configured source of each channel, with its time column."""
    configured = layout.config.sensors.channels if layout.config.sensors else {}
    sources = {name: configured.get(name, ChannelSource()) for name in series.names}
    if not (layout.time or all(source.time for source in sources.values())):
        problem = f"{layout.path} has no column named time (found {first_names(list(layout.columns))})"
        raise DataError(DataProblem.UNFIT, f"{problem}. Set `time` for each of data.sensors.channels")
    return {name: replace(source, time=source.time or layout.time) for name, source in sources.items()}


def _plan_reader(layout: ColumnRoles, timed: dict[str, ChannelSource], series: Series, skipped: Skipped) -> LogReader:
    config = layout.config
    format_of = functools.cache(layout.time_format)
    sources = {
        name: replace(source, time_format=source.time_format or format_of(source.time))
        for name, source in complete_sources(timed, layout).items()
    }
    label = layout.find([key_of(name) for name in config.label_columns])
    wanted = [
        label or config.label_columns[0],
        *(name for each in sources.values() for name in (each.field, each.time)),
    ]
    if any(not name.isascii() and name not in layout.columns for name in wanted):
        check_decoded(layout.path, layout.columns)
    return LogReader(
        layout, sources, skipped, channels=series.channels, label=label, max_bytes=config.readings_bytes, units={}
    )


def complete_sources(configured: Mapping[str, ChannelSource], layout: ColumnRoles) -> dict[str, ChannelSource]:
    """Fill in each channel's ``field``, ``where`` and ``time`` from the names of the columns, and the surveyed tags.

    Raises:
        DataError: several columns or tags fit a channel's name.
    """
    sources = {}
    for name, source in configured.items():
        field = source.field or _only_match(name, list(layout.columns), layout) or layout.value or name
        where = dict(source.where)
        if field == layout.value and layout.tag not in where:
            tag = _only_match(name, list(layout.tags), layout)
            is_chosen = source.field or best_matches(name, [field]) or any(value != "+" for value in where.values())
            if tag or not is_chosen:
                where[layout.tag] = tag or name
        sources[name] = replace(source, field=field, where=where, time=source.time or layout.time)
    return sources


def _only_match(name: str, candidates: list[str], layout: ColumnRoles) -> str:
    matches = best_matches(name, candidates)
    if len(matches) > 1:
        problem = f"{layout.path}: {first_names(matches)} all fit the channel {name}"
        raise DataError(DataProblem.UNFIT, f"{problem}. Choose one with `field` or `where` in data.sensors.channels")
    return matches[0] if matches else ""
