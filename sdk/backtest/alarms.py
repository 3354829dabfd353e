"""Count a backtest's alarms, and the labeled faults that they found. This module does no I/O."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from typing import Final

import numpy as np

from fleetfed.device.sensors.messages import ResultState
from fleetfed.sdk.backtest.playback import STATES, MachineLog
from fleetfed.sdk.backtest.replay import FLEET, Backtest
from fleetfed.sdk.backtest.summary import Summary, Table, percent
from fleetfed.sdk.backtest.timeline import WEEK_SECONDS, format_duration
from fleetfed.shared.data.names import first_names
from fleetfed.shared.data.readings.recording import Stretch
from fleetfed.shared.data.readings.windows import DAY_SECONDS, row_of
from fleetfed.shared.model.arrays import Array

_FALSE_ALARM_OR_OUTAGE_FRACTION_TO_WARN: Final = 0.25
_FAULT_FRACTION_TO_WARN: Final = 0.9
_GRACE_WINDOWS_AFTER_FAULT: Final = 2
"""Alarms are not false for this many windows after a fault: one still contains the fault, one is the off-delay."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Alarm:
    """One alarm (a run of consecutive results with ``alarm`` set), or one sensor outage.

    Attributes:
        machine: the machine's name.
        since, before: its start and its end, in Unix seconds.
        score: its highest score.
        channel: the channel that caused most of its high scores.
        fault: the label of the first fault that it overlaps, or an empty string.
        is_open: whether it lasts until the end of the log.
        is_learned: whether it ended because the device learned the condition as normal.
        is_outage: whether it is an outage. ``channel`` then names the missing or stuck sensor, and the score is 0.
    """

    machine: str
    since: float
    before: float
    score: float
    channel: str
    fault: str
    is_open: bool
    is_learned: bool = False
    is_outage: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Figures:
    """The figures of one detector. Shares are from 0 to 1, and durations in seconds.

    Attributes:
        machine_days: the recorded time of all machines after their learning phase.
        alarms, alarms_per_machine_day: the number of alarms, in total and per machine-day.
        time_in_alarm: the share of the recorded time with an open alarm.
        worst_month: the highest such share in a calendar month with at least a week of data.
        time_missing, time_stuck: the share of the time in which a sensor was missing, or stuck.
        time_without_score: the share of the time in which no channel was scored.
        faults: the number of labeled faults in the replay.
        faults_found: the number of faults during which an alarm was open.
        faults_in_earlier_alarm: the number of found faults whose alarm was already open, and may have another cause.
        median_delay: the median time from the start of a found fault to its alarm.
        fault_time_in_alarm: the share of the faults' time with an alarm.
        false_alarms: the number of alarms that overlap no labeled fault. Without labels, every alarm counts.
        false_time_in_alarm: the share of the time outside faults that has an alarm.
        longest_false_alarm: the longest time in alarm outside faults.
    """

    machine_days: float
    alarms: int
    alarms_per_machine_day: float
    time_in_alarm: float | None
    worst_month: float | None
    time_missing: float | None
    time_stuck: float | None
    time_without_score: float | None
    faults: int
    faults_found: int
    faults_in_earlier_alarm: int
    median_delay: float | None
    fault_time_in_alarm: float | None
    false_alarms: int
    false_time_in_alarm: float | None
    longest_false_alarm: float


def faults_of(log: MachineLog) -> list[Stretch]:
    """Return a machine's labeled faults."""
    return [stretch for stretch in log.recording.stretches if not stretch.is_normal]


def during_faults(log: MachineLog, results: Array, after: float = 0.0) -> Array:
    """Return for each result whether it lies in a labeled fault, or at most ``after`` seconds after one."""
    is_during = np.zeros(len(results), np.bool_)
    for fault in faults_of(log):
        is_during[_between(results, fault.since, fault.before + after)] = True
    return is_during


def list_alarms(backtest: Backtest, kind: str) -> list[Alarm]:
    """Return the alarms in one entry of `Backtest.results`, in order of time."""
    alarms = []
    for name, results in backtest.results[kind].items():
        log = backtest.logs[name]
        faults = faults_of(log)
        after = _grace_seconds(backtest, log)
        for first, end in _runs(results["alarm"]):
            since = float(results["time"][first])
            before = float(results["time"][end - 1]) + log.series.period
            high = results[first:end][results["score"][first:end] >= 1]
            labels = (fault.label for fault in faults if fault.since < before and since < fault.before + after)
            alarm = Alarm(
                machine=name,
                since=since,
                before=before,
                score=float(high["score"].max()),
                channel=log.series.names[np.bincount(high["channel"]).argmax()],
                fault=next(labels, ""),
                is_open=end == len(results),
                is_learned=end < len(results) and bool(results["learned"][end]),
            )
            alarms.append(alarm)
    return sorted(alarms, key=lambda entry: entry.since)


def list_outages(backtest: Backtest) -> list[Alarm]:
    """Return the periods in which a sensor was missing or stuck. Sensors that fail together form one outage."""
    outages = []
    for name, results in backtest.results[FLEET].items():
        log = backtest.logs[name]
        period = log.series.period
        events = defaultdict(list)
        for index, channel in enumerate(log.series.names):
            for first, end in _runs(results["broken"] & np.uint64(1 << index) != 0):
                window = log.grid.spans(np.array([row_of(results["time"][first], period)]), backtest.run.card.window)
                state = ResultState.MISSING if np.isnan(window[..., index]).any() else ResultState.STUCK
                events[first, end, state].append(channel)
        for (first, end, state), channels in events.items():
            subject = channels[0] if len(channels) == 1 else f"each of {', '.join(channels)}"
            outage = Alarm(
                machine=name,
                # Start just after the previous result, because the replay skips rows in which all sensors are silent.
                since=float(results["time"][first - 1] + period if first else results["time"][0]),
                before=float(results["time"][end - 1]) + period,
                score=0.0,
                channel=f"{subject} is {state}",
                fault="",
                is_open=end == len(results),
                is_outage=True,
            )
            outages.append(outage)
    return outages


def summarize(backtest: Backtest) -> Summary:
    """Return the figures of a detector's alarms."""
    figures = {kind: count_alarms(backtest, kind) for kind in backtest.results}
    remarks = ["The first part counts as normal, unless it is labeled as a fault."]
    if not figures[FLEET].faults:
        remarks.append("The replay has no labeled fault, so it cannot show how many faults these alarms miss.")
    if learned := sum(alarm.is_learned for alarm in list_alarms(backtest, FLEET)):
        remarks.append(f"Alarms that lasted so long that they were learned as normal: {learned}. The table marks them.")
    table = Table.of("", {kind: _format_figures(kind_figures) for kind, kind_figures in figures.items()})
    warnings = _label_advice(list(backtest.logs.values())) + _advice(figures[FLEET], list_outages(backtest))
    return Summary(
        figures=figures, tables=[table], verdict=_verdict(figures[FLEET]), remarks=remarks, warnings=warnings
    )


def _verdict(figures: Figures) -> str:
    days = f"in {figures.machine_days:.4g} machine-days"
    if not figures.faults:
        return f"The detector gives {figures.alarms:,} alarm{'s' * (figures.alarms != 1)} {days}."
    false = f"{figures.false_alarms:,} false alarm{'s' * (figures.false_alarms != 1)}"
    return f"The detector finds {figures.faults_found:,} of {figures.faults:,} faults, with {false} {days}."


def count_alarms(backtest: Backtest, kind: str) -> Figures:
    """Return the figures for one entry of `Backtest.results`."""
    watched = []
    in_faults = []
    outside_faults = []
    delays: list[float | None] = []
    longest = 0.0
    for name, all_results in backtest.results[kind].items():
        log = backtest.logs[name]
        delays += _delays(log, all_results)
        in_faults.append(all_results["alarm"][during_faults(log, all_results)])
        results = all_results[all_results["state"] != STATES.index(ResultState.LEARNING)]
        watched.append(results)
        is_normal = ~during_faults(log, results, _grace_seconds(backtest, log))
        outside_faults.append(results["alarm"][is_normal])
        for first, end in _runs(results["alarm"] & is_normal):
            longest = max(longest, float(results["time"][end - 1] - results["time"][first]) + log.series.period)
    results = np.concatenate(watched)
    alarms = list_alarms(backtest, kind)
    period = next(iter(backtest.logs.values())).series.period
    days = max(len(results), 1) * period / DAY_SECONDS
    found_delays = [delay for delay in delays if delay is not None]
    return Figures(
        machine_days=days,
        alarms=len(alarms),
        alarms_per_machine_day=len(alarms) / days,
        time_in_alarm=_share(results["alarm"]),
        worst_month=_worst_month(results),
        time_missing=_share(results["state"] == STATES.index(ResultState.MISSING)),
        time_stuck=_share(results["state"] == STATES.index(ResultState.STUCK)),
        time_without_score=_share(np.isnan(results["score"])),
        faults=len(delays),
        faults_found=len(found_delays),
        faults_in_earlier_alarm=sum(_faults_within(backtest.logs[alarm.machine], alarm) for alarm in alarms),
        median_delay=float(np.median(found_delays)) if found_delays else None,
        fault_time_in_alarm=_share(np.concatenate(in_faults)),
        false_alarms=sum(not alarm.fault for alarm in alarms),
        false_time_in_alarm=_share(np.concatenate(outside_faults)),
        longest_false_alarm=longest,
    )


def _format_figures(figures: Figures) -> dict[str, str]:
    rows = {
        "machine-days": f"{figures.machine_days:.4g}",
        "alarms": str(figures.alarms),
        "alarms per machine-day": f"{figures.alarms_per_machine_day:.2f}",
        "time in alarm": percent(figures.time_in_alarm),
    }
    if figures.worst_month is not None:
        rows["worst month in alarm"] = percent(figures.worst_month)
    if figures.faults:
        rows["faults found"] = f"{figures.faults_found} of {figures.faults}"
        rows["of these, in an earlier alarm"] = str(figures.faults_in_earlier_alarm)
        rows["median delay"] = "-" if figures.median_delay is None else format_duration(figures.median_delay)
        rows["faults' time in alarm"] = percent(figures.fault_time_in_alarm)
        rows["false alarms"] = str(figures.false_alarms)
        rows["other time in alarm"] = percent(figures.false_time_in_alarm)
    rows["longest false alarm" if figures.faults else "longest alarm"] = format_duration(figures.longest_false_alarm)
    rows["time with a missing sensor"] = percent(figures.time_missing)
    rows["time with a stuck sensor"] = percent(figures.time_stuck)
    rows["time without a score"] = percent(figures.time_without_score)
    return rows


def _label_advice(logs: list[MachineLog]) -> list[str]:
    """Return a warning if the word for a healthy machine seems to count as a fault."""
    stretches = [stretch for log in logs for stretch in log.recording.stretches]
    if not stretches or any(stretch.is_normal for stretch in stretches):
        return []
    in_faults = [
        during_faults(log, readings[np.argsort(readings["time"])])
        for log in logs
        for readings in log.recording.readings.values()
    ]
    if (share := _share(np.concatenate(in_faults)) or 0) < _FAULT_FRACTION_TO_WARN:
        return []
    labels = first_names(sorted({stretch.label for stretch in stretches}))
    return [
        f"the figures are meaningless, because {percent(share)} of the readings count as faults, and no label means "
        f"normal (found {labels}). In the log, replace the label of healthy rows with `normal` or `0`, or leave it "
        "empty. If the column does not mark faults, pass --label-column none"
    ]


def _advice(figures: Figures, outages: list[Alarm]) -> list[str]:
    """Return warnings about figures that usually mean a wrong setup."""
    warnings = []
    if (figures.false_time_in_alarm or 0) > _FALSE_ALARM_OR_OUTAGE_FRACTION_TO_WARN:
        warnings.append(
            "much of the replay is in alarm. If the machines were healthy, the first part lacks some of their usual "
            "states, such as a whole day. Pass a longer log, or raise --learn"
        )
    if (figures.time_missing or 0) + (figures.time_stuck or 0) > _FALSE_ALARM_OR_OUTAGE_FRACTION_TO_WARN:
        longest = max(outages, key=lambda outage: outage.before - outage.since)
        warnings.append(
            f"much of the replay has a broken sensor, and does not train. In the longest outage, {longest.channel}. "
            "Leave the sensor out with --channel. If it reports only changes, raise its `max_gap` in the description"
        )
    return warnings


def _faults_within(log: MachineLog, alarm: Alarm) -> int:
    return sum(alarm.since < fault.since <= alarm.before - log.series.period for fault in faults_of(log))


def _delays(log: MachineLog, results: Array) -> list[float | None]:
    """Return the seconds until each replayed fault had an alarm, or None for one that was missed."""
    delays = []
    for fault in faults_of(log):
        if len(results) and fault.before > results["time"][0]:
            during = results[_between(results, fault.since, fault.before)]
            alarmed = during["time"][during["alarm"]]
            delays.append(float(alarmed[0] - max(fault.since, results["time"][0])) if len(alarmed) else None)
    return delays


def _worst_month(results: Array) -> float | None:
    months = results["time"].astype(np.int64).astype("datetime64[s]").astype("datetime64[M]")
    parts = (results[months == month] for month in np.unique(months))
    return max((float(part["alarm"].mean()) for part in parts if np.ptp(part["time"]) >= WEEK_SECONDS), default=None)


def _grace_seconds(backtest: Backtest, log: MachineLog) -> float:
    return _GRACE_WINDOWS_AFTER_FAULT * backtest.run.card.window * log.series.period


def _between(results: Array, since: float, before: float) -> slice:
    return slice(*np.searchsorted(results["time"], [since, before]))


def _runs(flags: Array) -> list[list[int]]:
    """Return the start index and the exclusive end index of each run of true values."""
    runs: list[list[int]] = np.flatnonzero(np.diff(flags, prepend=False, append=False)).reshape(-1, 2).tolist()
    return runs


def _share(flags: Array) -> float | None:
    return float(flags.mean()) if len(flags) else None
