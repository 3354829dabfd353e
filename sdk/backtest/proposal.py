"""Propose a detector's TOML definition from the beginning of each machine's readings."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Collection, Mapping, Sequence
from typing import Final, NamedTuple

import numpy as np

from fleetfed.sdk.backtest.columns import Hints
from fleetfed.shared.data.names import first_names
from fleetfed.shared.data.readings.stuck import is_switch
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.series import MAX_CHANNELS, MAX_WINDOW_ROWS

_WEEK_SECONDS: Final = 7 * 86_400
_ROUND_PERIODS_SECONDS: Final = (
    0.01,
    0.02,
    0.05,
    0.1,
    0.2,
    0.5,
    1,
    2,
    5,
    10,
    15,
    30,
    60,
    120,
    300,
    600,
    900,
    1800,
    3600,
    86_400,
)
_MAX_GAP_READING_INTERVALS: Final = 5
_MAX_CHANNEL_RANGE_BOUND: Final = 1e15
_MAX_STRAY_EARLY_TIMESTAMPS: Final = 3
_MIN_DISTINCT_VALUES_FOR_OUTLIERS: Final = 8
_MIN_COUNTER_RISES_PER_FALL: Final = 10
"""A counter falls at a reset, and whenever its logger reports a value that is too low."""


class Proposal(NamedTuple):
    """A detector definition as TOML, its period in seconds, and the channels that are not commented out."""

    text: str
    period: float
    channels: list[str]


def propose(
    machines: Sequence[dict[str, Array]],
    units: Mapping[str, str],
    hints: Hints,
    notes: list[str],
    *,
    texts: Collection[str] = (),
) -> Proposal:
    """Propose a definition for the channels in ``units``. Each machine maps channels to sorted `READING_DTYPE` arrays.

    ``texts`` are the channels with values that are not numbers.

    Raises:
        ConfigError: no channel is usable, there are too many, or the period is unknown.
    """
    beginnings = [_beginning(machine, hints.learn) for machine in machines]
    early = {name: [beginning[name] for beginning in beginnings if len(beginning.get(name, ()))] for name in units}
    objections = {name: "" if hints.channels else _objection(early[name], len(machines)) for name in units}
    objections |= {name: "text" for name in texts if objections.get(name) and not early[name]}
    usable = [name for name in units if not objections[name]]
    reasons = []
    for objection in sorted(set(objections.values()) - {""}):
        reasons.append(f"{objection}: {first_names([name for name in units if objections[name] == objection])}")
    if not usable:
        raise ConfigError(f"no column suits a detector ({'; '.join(reasons)}). Choose some with --channel")
    if len(usable) > MAX_CHANNELS:
        raise ConfigError(f"the logs have {len(usable)} channels, but a model takes {MAX_CHANNELS}. Pass --channel")
    steps = {
        name: np.concatenate([np.zeros(0), *(np.diff(readings["time"]) for readings in early[name])]) for name in units
    }
    period = hints.period or _period([steps[name] for name in usable if len(steps[name])])
    lines = ['model = "detector"', f"period = {period!r}", "", "# Narrow each range, so that error codes are outside."]
    for name, unit in units.items():
        limit = _limit(early[name])
        key = name if re.fullmatch(r"[\w-]+", name, re.ASCII) else f'"{name}"'
        quoted = json.dumps(unit[:100] if unit.isprintable() else "", ensure_ascii=False)
        max_gap = _max_gap(early[name], steps[name], period)
        table = f"unit = {quoted}, range = [{-limit:g}, {limit:g}], max_gap = {max_gap!r}"
        line = f"channels.{key} = {{ {table} }}"
        lines.append(f"# {line}  # {objections[name]}" if objections[name] else line)
    notes.append(f"The channels are {', '.join(usable)}, with a row every {period:g} s. See --channel and --period.")
    notes += [f"Left out as {reason}." for reason in reasons]
    notes.append("The description comes from the first part of the logs. Its ranges are wide guesses.")
    for name in usable:
        for value in _far_values(early[name]):
            advice = "If that is an error code, it hides faults: narrow the range, and pass --model"
            notes.append(f"{name} is sometimes {value:g}, far from all its other values. {advice}.")
    return Proposal("\n".join(lines) + "\n", period, usable)


def _beginning(machine: dict[str, Array], learn: float) -> dict[str, Array]:
    """Return the first ``learn`` seconds. By default, return the first third of the log, but at most a week."""
    times = max(machine.values(), key=len)["time"]
    # Skip the first few readings, so that one with a wrong, early timestamp does not define the start.
    start = times[min(_MAX_STRAY_EARLY_TIMESTAMPS, len(times) - 1)]
    end = start + (learn or min(_WEEK_SECONDS, (times[-1] - start) / 3))
    return {
        name: readings[: np.searchsorted(readings["time"], end, side="right")] for name, readings in machine.items()
    }


def _objection(readings: list[Array], machine_count: int) -> str:
    if not readings:
        return "empty at first"
    if 2 * len(readings) <= machine_count:
        return "missing on many machines"
    changes = np.concatenate([np.diff(machine["value"]) for machine in readings])
    rises = np.sum(changes > 0)
    falls = np.sum(changes < 0)
    if not rises and not falls:
        return "constant at first"
    # A single rise from zero is a switch that was turned on, not a counter.
    is_switch = rises <= len(readings) and any(machine["value"][0] == 0 for machine in readings)
    return "counting up" if not is_switch and _MIN_COUNTER_RISES_PER_FALL * falls <= rises else ""


def _far_values(readings: list[Array]) -> list[float]:
    """Return the lowest or highest value if it is farther from the other values than their whole span."""
    values = np.unique(np.concatenate([np.zeros(0), *(machine["value"] for machine in readings)]))
    if len(values) < _MIN_DISTINCT_VALUES_FOR_OUTLIERS:
        return []
    span = values[-2] - values[1]
    # Zero is usually a machine that is off.
    return [float(end) for end, inner in (values[[0, 1]], values[[-1, -2]]) if end and abs(end - inner) > span]


def _is_regular(steps: Array) -> bool:
    return bool(np.mean(steps > 2.5 * np.median(steps)) < 0.02)


def _period(steps: list[Array]) -> float:
    """Return the median interval of the median channel. If the intervals jitter, snap it to a round period."""
    if not steps:
        raise ConfigError("the logs have too few readings to show their period. Pass --period")
    middle = sorted(steps, key=lambda channel_steps: float(np.median(channel_steps)))[(len(steps) - 1) // 2]
    median_step = float(np.median(middle))
    if (
        np.mean(np.isclose(middle, median_step, rtol=1e-3)) > 0.5
        and _ROUND_PERIODS_SECONDS[0] <= median_step <= _ROUND_PERIODS_SECONDS[-1]
    ):
        return round(median_step, 5)
    return min(_ROUND_PERIODS_SECONDS, key=lambda period: abs(math.log(period / median_step)))


def _max_gap(readings: list[Array], steps: Array, period: float) -> float:
    """Return five intervals for a regular sensor, or three times the longest silence for one that reports changes."""
    if not len(steps):
        return MAX_WINDOW_ROWS * period
    values = np.concatenate([machine["value"] for machine in readings])
    never_repeats = all(np.diff(machine["value"]).all() for machine in readings)
    if is_switch(values) and (never_repeats or not _is_regular(steps)):
        return MAX_WINDOW_ROWS * period
    # With so few distinct values, a regular sensor would sometimes send the same value twice in a row.
    reports_changes = never_repeats and 2 * len(np.unique(values)) < len(values)
    gap = _MAX_GAP_READING_INTERVALS * max(period, float(np.median(steps)))
    if reports_changes or not _is_regular(steps):
        gap = max(gap, 3 * float(steps.max()))
    return min(round(gap, 2), MAX_WINDOW_ROWS * period)


def _limit(readings: list[Array]) -> float:
    """Return a power of ten far above the readings, but not huge: a constant channel is scaled by its range."""
    largest = max([10.0, *(float(np.abs(machine["value"]).max()) for machine in readings)])
    return min(10.0 ** math.ceil(math.log10(10 * largest)), _MAX_CHANNEL_RANGE_BOUND)
