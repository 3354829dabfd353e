"""Find the time, machine, label and channel columns of exported logs.

If a column is unclear, an error names the option to pass.
"""

from __future__ import annotations

import itertools
import re
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from fleetfed.shared.data.names import first_names, name_key
from fleetfed.shared.data.readings.logs import log_times
from fleetfed.shared.data.readings.logs.layout import (
    LABEL_KEYS,
    TIME_KEYS,
    ColumnRoles,
    best_matches,
    channel_name,
    split_unit,
)
from fleetfed.shared.data.readings.logs.records import UNNAMED_COLUMN
from fleetfed.shared.data.readings.selection import MACHINE_KEYS, TAG_KEYS, key_of
from fleetfed.shared.data.sensor_config import ChannelSource
from fleetfed.shared.errors import ConfigError

_LABEL_WORDS: Final = frozenset({"label", "anomaly", "fault", "failure", "changepoint"})
_FLAG_VALUES: Final = frozenset({"0", "1", "0.0", "1.0"})
_NON_MEASUREMENT_KEYS: Final = frozenset({*TIME_KEYS, "id", "index", "millitm", "unnamed0", key_of(UNNAMED_COLUMN)})


@dataclass(frozen=True, kw_only=True)
class Hints:
    """Command-line options that override what would be guessed. An empty value is inferred from the files.

    Attributes:
        encoding, decimal, zones: as in `DataConfig`.
        time_column: the name of the time column, or ``Date+Time`` if date and time are separate columns.
        time_format: a format of `strptime`, for the whole time or only the date.
        machine_column: the column that names the machine.
        label_column: the column that marks faults, or ``none``.
        period: the seconds between the model's rows.
        channels: the columns or tags to keep, even if they are constant.
        files: ``machines`` if each file is a machine, or ``parts`` if all belong to one.
        learn: the length in seconds of the initial training period. The proposed detector is derived from its data.
    """

    encoding: str = ""
    decimal: str = ""
    zones: Sequence[str] = ()
    time_column: str = ""
    time_format: str = ""
    machine_column: str = ""
    label_column: str = ""
    period: float = 0
    channels: Sequence[str] = ()
    files: str = ""
    learn: float = 0


def choose_times(layouts: Sequence[ColumnRoles], hints: Hints, notes: list[str]) -> list[ChannelSource]:
    """Survey each file, and return its ``time`` and ``time_format``. One file's dates may decide for all files.

    Raises:
        ConfigError: a file has no time column, or its times cannot be read.
    """
    columns = {layout: _time_column(layout, hints.time_column) for layout in layouts}
    notes.append(f"The time is in {first_names(sorted(set(columns.values())))}. Without an offset, it counts as UTC.")
    for layout, column in columns.items():
        layout.survey([] if hints.time_format else [column])
    formats = {layout: hints.time_format or layout.time_format(column) for layout, column in columns.items()}
    dates = {layout: layout.dates.get(column, {}) for layout, column in columns.items()}
    shared_format = log_times.date_format(dict.fromkeys(itertools.chain(*dates.values())))
    formats |= {layout: shared_format for layout in layouts if dates[layout] and not formats[layout]}
    if not hints.time_format:
        notes += [f"Times have the format {name!r}. --time-format changes that." for name in formats.values() if name]
    if any(not formats[layout] and _has_dotted_dates(layout, columns[layout]) for layout in layouts):
        notes.append("Dotted dates begin with the day.")
    unreadable = [layout.unreadable_time(columns[layout], formats[layout]) for layout in layouts]
    if all(unreadable):
        problem = f"{layouts[0].path}: times such as {unreadable[0][:40]!r} cannot be read"
        raise ConfigError(f'{problem}. Pass --time-column, or a --time-format such as "%d/%m/%Y %H:%M"')
    return [ChannelSource(time=columns[layout], time_format=formats[layout]) for layout in layouts]


def _has_dotted_dates(layout: ColumnRoles, column: str) -> bool:
    cells = layout.columns.get(column) or layout.columns.get(column.partition("+")[0], [])
    return any(re.match(r"\d\d?\.\d\d?\.", str(cell)) for cell in cells)


def _time_column(layout: ColumnRoles, requested: str) -> str:
    if requested:
        parts = [requested] if requested in layout.columns else requested.split("+")
        column = "+".join(named_column(layout, part, "--time-column") for part in parts)
        return layout.time if column in layout.time.split("+") else column
    if not layout.time:
        problem = f"{layout.path}: no column holds times (found {first_names(list(layout.columns))})"
        raise ConfigError(f"{problem}. Pass --time-column, and --time-format for an unusual format")
    return layout.time


def named_column(layout: ColumnRoles, name: str, option: str) -> str:
    """Return the column that an option names, or raise `ConfigError`."""
    matches = best_matches(name, layout.columns)
    if len(matches) != 1:
        problem = f"{layout.path} has no single column {name!r} (found {first_names(matches or list(layout.columns))})"
        raise ConfigError(f"{problem}. Correct {option}")
    return matches[0]


def choose_labels(layouts: Sequence[ColumnRoles], requested: str, notes: list[str]) -> list[str]:
    """Return each file's label column, or an empty string.

    Raises:
        ConfigError: no file has the requested column.
    """
    if requested == "none":
        return [""] * len(layouts)
    labels = [layout.find([key_of(split_unit(requested)[0])] if requested else LABEL_KEYS) for layout in layouts]
    if not requested and not any(labels):
        labels = [_only_flag_column(layout) for layout in layouts]
    if requested and not any(labels):
        named_column(layouts[0], requested, "--label-column")
    if any(labels):
        notes.append(f"The labels are in {first_names(sorted(set(labels) - {''}))}. --label-column changes that.")
    return labels


def _only_flag_column(layout: ColumnRoles) -> str:
    """Return the only column that is named like a label and whose first rows hold only 0 or 1, or ""."""
    flags = [name for name, cells in layout.columns.items() if _is_label(name) and set(map(str, cells)) <= _FLAG_VALUES]
    return flags[0] if len(flags) == 1 else ""


def find_sources(
    layout: ColumnRoles, time: ChannelSource, label: str, hints: Hints, notes: list[str]
) -> dict[str, ChannelSource]:
    """Return a `ChannelSource` for each measurement in a file, keyed by its column or tag.

    Raises:
        ConfigError: the given machine column does not exist.
    """
    machine = hints.machine_column and named_column(layout, hints.machine_column, "--machine-column")
    senders = [sender for sender in dict.fromkeys([*layout.senders, machine]) if sender and sender != label]
    combinations = layout.combinations(senders)
    tag = "" if layout.tag == machine else layout.tag
    machine = machine or _machine_column(layout, [sender for sender in senders if sender != tag], combinations)
    if machine:
        notes.append(f"The column {machine!r} names the machine. --machine-column changes that.")
    if tag:
        notes.append(f"Each row is one reading. {tag!r} names its channel, and {layout.value!r} is its value.")
    selectors = [tag] if tag else []
    for column in senders:
        if _varies(column, [machine, *selectors], combinations):
            selectors.append(column)
    used_columns = {*senders, label, time.time, *time.time.split("+")}
    fields = [layout.value] if layout.value else _measurement_columns(layout, used_columns, hints, notes)
    sources = {}
    for combination in combinations:
        where: dict[str, str | int | bool] = {
            selector: combination[selector] for selector in selectors if combination[selector]
        }
        names = [combination[selector] for selector in reversed(selectors) if combination[selector]]
        if machine:
            where[machine] = "+"
        for field in fields:
            heading = " ".join(names if tag else [*names, field])
            if _is_label(heading) and not any(best_matches(name, [heading]) for name in hints.channels):
                notes.append(
                    f"{heading!r} looks like a label, and is not a channel. If it marks faults, pass --label-column."
                )
            # WinCC marks restarts with tags such as $RT_OFF$.
            elif channel_name(heading) and not heading.startswith("$RT_"):
                sources[heading] = replace(time, field=field, where=where)
    return sources


def _measurement_columns(layout: ColumnRoles, used_columns: set[str], hints: Hints, notes: list[str]) -> list[str]:
    candidates = [column for column in layout.columns if column not in used_columns]
    requested = {column for name in hints.channels for column in best_matches(name, candidates)}
    unused = [
        column
        for column in candidates
        if column not in requested and (layout.is_text(column) or key_of(column) in _NON_MEASUREMENT_KEYS)
    ]
    if unused:
        notes.append(f"Not used, because they hold text, times or row numbers: {first_names(unused)}.")
    return [column for column in candidates if column not in unused]


def _is_label(heading: str) -> bool:
    words = channel_name(name_key(heading)).split("_")
    return key_of(heading) in LABEL_KEYS or not _LABEL_WORDS.isdisjoint(words)


def _varies(column: str, fixed: list[str], combinations: list[dict[str, str]]) -> bool:
    """Return whether a column has several values in records that agree in the fixed columns."""
    values = defaultdict(set)
    for combination in combinations:
        values[tuple(combination.get(name) for name in fixed)].add(combination[column])
    return any(len(distinct) > 1 for distinct in values.values())


def _machine_column(layout: ColumnRoles, senders: list[str], combinations: list[dict[str, str]]) -> str:
    # Skip columns that name the measured quantity. A "sensor..." column may still name the machine.
    excluded = TAG_KEYS if layout.tag else ("measurement",)
    candidates = [sender for sender in senders if key_of(sender) not in excluded or key_of(sender).startswith("sensor")]
    varying = [column for column in candidates if _varies(column, [layout.tag], combinations)]
    if varying:
        return layout.find(MACHINE_KEYS, varying) or varying[0]
    constant = [column for column in candidates if not _varies(column, [], combinations)]
    return layout.find([key for key in MACHINE_KEYS if key not in ("model", "host", "hostname")], constant)


def name_channels(headings: Sequence[str]) -> dict[str, str]:
    """Return a unique channel name for each column or tag. A name includes the unit only to avoid a duplicate."""
    short = {heading: channel_name(split_unit(heading)[0]) for heading in headings}
    counts = Counter(short.values())
    names: dict[str, str] = {}
    for heading, name in short.items():
        stem = name = name if counts[name] == 1 else channel_name(heading)
        number = 1
        while name in names.values():
            number += 1
            name = channel_name(f"{stem}_{number}")
        names[heading] = name
    return names


def find_heading(name: str, names: dict[str, str], remedy: str) -> str:
    """Return the column or tag that the user means, given the result of `name_channels`.

    Raises:
        ConfigError: no column or tag matches the name, or several do.
    """
    matches = [heading for heading, channel in names.items() if channel == name] or best_matches(name, names)
    if len(matches) != 1:
        shown = first_names(matches or list(names))
        raise ConfigError(f"the logs have no single column or tag for the channel {name!r} (found {shown}). {remedy}")
    return matches[0]
