"""Propose a detector's description from the beginning of each machine's readings."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Collection, Mapping, Sequence
from typing import Final, NamedTuple

import numpy as np

from fleetfed.sdk.backtest.columns import Hints
from fleetfed.shared.data.readings.stuck import is_switch
from fleetfed.shared.data.text_table import first_names
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.series import MAX_CHANNELS, MAX_ROWS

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
_MAX_GAP_STEPS: Final = 5
_MAX_RANGE_LIMIT: Final = 1e15
_MAX_STRAY_READINGS: Final = 3
_MIN_DISTINCT_VALUES: Final = 8
_COUNTER_RISES_PER_RESET: Final = 50


class Proposal(NamedTuple):
    """A description as TOML, with its period in seconds and the channels that are not comments."""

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
    """Describe the channels in ``units``. Each machine has a sorted array of `READING_DTYPE` for some of them.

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
    """Return the first ``learn`` seconds, or else the first third of the time or the first week."""
    times = max(machine.values(), key=len)["time"]
    # One reading with a wrong clock must not be the whole beginning.
    start = times[min(_MAX_STRAY_READINGS, len(times) - 1)]
    end = start + (learn or min(_WEEK_SECONDS, (times[-1] - start) / 3))
    return {
        name: readings[: np.searchsorted(readings["time"], end, side="right")] for name, readings in machine.items()
    }


def _objection(readings: list[Array], machines: int) -> str:
    if not readings:
        return "empty at first"
    if 2 * len(readings) <= machines:
        return "missing on many machines"
    changes = np.concatenate([np.diff(machine["value"]) for machine in readings])
    rises = np.sum(changes > 0)
    falls = np.sum(changes < 0)
    if not rises and not falls:
        return "constant at first"
    # One rise from zero is a switch that was turned on.
    is_switch = rises <= len(readings) and any(machine["value"][0] == 0 for machine in readings)
    return "counting up" if not is_switch and _COUNTER_RISES_PER_RESET * falls <= rises else ""


def _far_values(readings: list[Array]) -> list[float]:
    """Return the lowest and the highest value, each if its distance from the others exceeds their span."""
    values = np.unique(np.concatenate([np.zeros(0), *(machine["value"] for machine in readings)]))
    if len(values) < _MIN_DISTINCT_VALUES:
        return []
    span = values[-2] - values[1]
    # Zero is usually a machine that is off.
    return [float(end) for end, inner in (values[[0, 1]], values[[-1, -2]]) if end and abs(end - inner) > span]


def _is_regular(steps: Array) -> bool:
    return bool(np.mean(steps > 2.5 * np.median(steps)) < 0.02)


def _period(steps: list[Array]) -> float:
    """Return the usual step of the middle channel. It is rounded if it jitters."""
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
    """Return five steps for a regular sensor, and three times the longest silence for one that reports changes."""
    if not len(steps):
        return MAX_ROWS * period
    values = np.concatenate([machine["value"] for machine in readings])
    never_repeats = all(np.diff(machine["value"]).all() for machine in readings)
    if is_switch(values) and (never_repeats or not _is_regular(steps)):
        return MAX_ROWS * period
    # A regular sensor with so few values would sometimes send one twice.
    reports_changes = never_repeats and 2 * len(np.unique(values)) < len(values)
    gap = _MAX_GAP_STEPS * max(period, float(np.median(steps)))
    if reports_changes or not _is_regular(steps):
        gap = max(gap, 3 * float(steps.max()))
    return min(round(gap, 2), MAX_ROWS * period)


def _limit(readings: list[Array]) -> float:
    """Return a power of ten far above the first readings. A constant channel is scaled by its range."""
    largest = max([10.0, *(float(np.abs(machine["value"]).max()) for machine in readings)])
    return min(10.0 ** math.ceil(math.log10(10 * largest)), _MAX_RANGE_LIMIT)
