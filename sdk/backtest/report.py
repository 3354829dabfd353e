"""Present a backtest: a summary, a CSV table of its alarms, and one page that needs no other file."""

from __future__ import annotations

import base64
import csv
import io
from collections.abc import Iterable, Mapping, Sequence
from html import escape
from typing import Any, Final

import numpy as np

from fleetfed.device.sensors.messages import iso_time
from fleetfed.device.training.window_score import describe_levels
from fleetfed.sdk.backtest.figures import Alarm, Figures, faults_of
from fleetfed.sdk.backtest.replay import DETECTOR, Backtest
from fleetfed.sdk.backtest.timeline import format_duration
from fleetfed.shared.model.arrays import Array

NO_LABELS: Final = "The replay has no labeled fault, so it cannot show how many faults these alarms miss."
ALARM_COLUMNS: Final = ("machine", "start", "duration", "score", "channel", "fault")
_TOO_MUCH: Final = 0.25
_BINS: Final = 1200
_MOST_ZOOMS: Final = 5
_MOST_PLOTTED: Final = 50
_STYLE: Final = (
    "body{font:15px/1.5 system-ui,sans-serif;max-width:75rem;margin:2rem auto;padding:0 1rem;color:#222}"
    "table{border-collapse:collapse}td,th{padding:.2rem 1.5rem .2rem 0;border-bottom:1px solid #ddd;text-align:left}"
    "img{max-width:100%}"
)


def summary_rows(figures: Mapping[str, Figures]) -> list[list[str]]:
    """Return one row for each figure: its name, and its value under each detector."""
    columns = [_described(each) for each in figures.values()]
    return [[name, *(each.get(name, "-") for each in columns)] for name in columns[0]]


def _described(figures: Figures) -> dict[str, str]:
    def percent(share: float | None) -> str:
        return "-" if share is None else f"{100 * share:.1f} %"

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
    return rows


def advice(figures: Figures) -> list[str]:
    """Return warnings about figures that usually mean a wrong setup."""
    warnings = []
    if (figures.false_time_in_alarm or 0) > _TOO_MUCH:
        warnings.append(
            "much of the replay is in alarm. If the machines were healthy, the first part lacks some of their usual "
            "states, such as a whole day. Pass a longer log, or raise --learn"
        )
    if (figures.time_missing or 0) + (figures.time_stuck or 0) > _TOO_MUCH:
        warnings.append(
            "much of the replay has no score, because a sensor is missing or stuck. Leave it out with --channel, or "
            "raise its `max_gap` in the description"
        )
    return warnings


def strongest(alarms: Iterable[Alarm]) -> list[Alarm]:
    """Return the few alarms with the highest scores."""
    return sorted(alarms, key=lambda each: -each.score)[:_MOST_ZOOMS]


def alarm_row(alarm: Alarm) -> list[str]:
    """Return an alarm's `ALARM_COLUMNS`."""
    duration = format_duration(alarm.before - alarm.since) + (", still open" if alarm.is_open else "")
    return [alarm.machine, _clock(alarm.since), duration, f"{alarm.score:.1f}", alarm.channel, alarm.fault]


def alarm_record(alarm: Alarm) -> dict[str, Any]:
    """Return an alarm for JSON and CSV. An open one has no end."""
    return {
        "machine": alarm.machine,
        "start": _clock(alarm.since),
        "end": None if alarm.is_open else _clock(alarm.before),
        "seconds": round(alarm.before - alarm.since, 3),
        "score": round(alarm.score, 2),
        "channel": alarm.channel,
        "fault": alarm.fault,
    }


def alarm_table(alarms: Iterable[Alarm]) -> str:
    """Return the content of ``alarms.csv``."""
    text = io.StringIO()
    writer = csv.DictWriter(text, ("machine", "start", "end", "seconds", "score", "channel", "fault"))
    writer.writeheader()
    for alarm in alarms:
        record = alarm_record(alarm)
        for key in ("machine", "fault"):
            # A spreadsheet would run such a name from a log as a formula.
            if record[key].startswith(("=", "+", "-", "@")):
                record[key] = f"'{record[key]}"
        writer.writerow(record)
    return text.getvalue()


def page(backtest: Backtest, figures: Mapping[str, Figures], alarms: Sequence[Alarm], notes: Iterable[str]) -> str:
    """Return the HTML page. It needs Matplotlib."""
    parts = [
        f'<!doctype html><html lang="en"><meta charset="utf-8"><title>Backtest</title><style>{_STYLE}</style>',
        "<h1>Backtest</h1>",
        _table(("", *figures), summary_rows(figures)),
        "" if figures[DETECTOR].faults else f"<p>{NO_LABELS}</p>",
        "<h2>Assumptions</h2>",
        _list([*notes, *(f"Warning: {each}" for each in backtest.warnings)]),
        "<h2>Machines</h2><p>Alarms are red, labeled faults are black bars, and the learning time is gray.</p>",
    ]
    by_alarms = sorted(backtest.logs, key=lambda name: -np.count_nonzero(backtest.results[DETECTOR][name]["alarm"]))
    if len(by_alarms) > _MOST_PLOTTED:
        parts.append(f"<p>These are the {_MOST_PLOTTED} of {len(by_alarms)} machines with the most time in alarm.</p>")
    for name in by_alarms[:_MOST_PLOTTED]:
        log = backtest.logs[name]
        parts += [f"<h3>{escape(name)}</h3>", _plot(backtest, name, alarms, *log.span)]
        levels = zip(log.series.names, describe_levels(backtest.calibrations[name]), strict=False)
        parts.append(_list(f"{channel}, in the last release: {text}." for channel, text in levels))
    parts.append("<h2>The strongest alarms</h2>" if alarms else "")
    for alarm in strongest(alarms):
        margin = 3 * (alarm.before - alarm.since)
        parts.append(f"<h3>{escape(alarm.machine)}, {_clock(alarm.since)}: {escape(alarm.channel)}</h3>")
        parts.append(_plot(backtest, alarm.machine, alarms, alarm.since - margin, alarm.before + margin))
    parts += ["<h2>All alarms</h2>", _table(ALARM_COLUMNS, map(alarm_row, alarms)), "</html>"]
    return "\n".join(parts)


def _clock(seconds: float) -> str:
    """Format a time without an offset, because a log's local times count as UTC."""
    return iso_time(seconds).removesuffix("Z").replace("T", " ")


def _list(lines: Iterable[str]) -> str:
    return "<ul>" + "".join(f"<li>{escape(each)}</li>" for each in lines) + "</ul>"


def _table(columns: Iterable[str], rows: Iterable[Iterable[str]]) -> str:
    lines = ["".join(f"<th>{escape(each)}</th>" for each in columns)]
    lines += ("".join(f"<td>{escape(each)}</td>" for each in row) for row in rows)
    return "<table>" + "".join(f"<tr>{each}</tr>\n" for each in lines) + "</table>"


def _plot(backtest: Backtest, name: str, alarms: Iterable[Alarm], since: float, before: float) -> str:
    """Return an ``img`` element with a machine's channels and its score between two Unix times."""
    from matplotlib.dates import ConciseDateFormatter
    from matplotlib.figure import Figure

    log, results = backtest.logs[name], backtest.results[DETECTOR][name]
    period = log.series.period
    since, before = max(since, log.span[0]), min(before, log.span[1])
    rows = log.rows_between(since, before)
    shown = results[(results["time"] >= since) & (results["time"] < before)]
    curves = {}
    for channel, values in zip(log.series.channels, log.grid.values(rows).T, strict=True):
        curves[f"{channel.name} {channel.unit}"] = rows * period, values
    curves["score"] = shown["time"], np.maximum(shown["score"], 0.01)
    height = 0.6 + 1.1 * len(curves)
    figure = Figure(figsize=(12, height), dpi=100)
    edges = {"left": 0.06, "right": 0.97, "bottom": 0.5 / height, "top": 1 - 0.3 / height, "hspace": 0.35}
    panels = figure.subplots(len(curves), sharex=True, gridspec_kw=edges)
    learned = results["time"][0] if len(results) else before
    marks = (
        ([(log.span[0], learned)], (0, 1), "#00000014"),
        ([(each.since, each.before) for each in alarms if each.machine == name], (0, 1), "#d6272850"),
        ([(each.since, each.before) for each in faults_of(log)], (0.95, 0.05), "black"),
    )
    width = period * np.ceil((before - since) / period / _BINS)
    for axes, (title, (times, values)) in zip(panels, curves.items(), strict=True):
        low, high = _envelope(((times - since + period / 2) // width).astype(np.intp), values)
        axes.fill_between(_dates(since + width * np.arange(len(low))), low, high, color="tab:blue", linewidth=0.8)
        axes.set_title(title, loc="left", fontsize=9, pad=2, y=1, parse_math=False)
        axes.tick_params(labelsize=8)
        for spans, extent, color in marks:
            ranges = [(_dates(first), _dates(end) - _dates(first)) for first, end in spans]
            axes.broken_barh(ranges, extent, color=color, transform=axes.get_xaxis_transform())
    score = panels[-1]
    score.axhline(1, color="tab:red", linewidth=0.8)
    score.set(yscale="log", xlim=(_dates(since), _dates(before)))
    score.minorticks_off()
    score.xaxis.set_major_formatter(ConciseDateFormatter(score.xaxis.get_major_locator()))  # type: ignore[no-untyped-call]
    png = io.BytesIO()
    figure.savefig(png, format="png")
    source = base64.b64encode(png.getvalue()).decode()
    return f'<img alt="The channels and the score of {escape(name)}" src="data:image/png;base64,{source}">'


def _envelope(bins: Array, values: Array) -> tuple[Array, Array]:
    """Return the smallest and the largest value in each bin, so that no peak is lost. An empty bin has NaN."""
    low, high = np.full((2, bins.max(initial=0) + 1), np.nan)
    np.fmin.at(low, bins, values)
    np.fmax.at(high, bins, values)
    return low, high


def _dates(seconds: Any) -> Any:
    return np.rint(np.multiply(seconds, 1000)).astype(np.int64).astype("datetime64[ms]")
