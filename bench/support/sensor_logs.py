"""Real sensor data as the CSV files that `bench.learning.sensors` replays. This shares no code with FleetFed."""

from __future__ import annotations

import math
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import numpy as np

HOUR: Final = 3600
DAY: Final = 24 * HOUR
PUMP: Final = {
    "vibration_1": (0, 2),
    "vibration_2": (0, 2),
    "current": (0, 10),
    "pressure": (-5, 5),
    "engine_temperature": (0, 150),
    "fluid_temperature": (0, 100),
    "voltage": (100, 300),
    "flow": (0, 200),
}
ROOM: Final = {"temperature": (-10, 50), "humidity": (1, 100)}
SOLAR: Final = {
    "collector": (-40, 200),
    "tank_low": (0, 110),
    "tank_high": (0, 110),
    "heating": (0, 110),
    "pump": (0, 100),
}
HOURLY: Final = {
    "homes": (0, {"load": (0, 20), "solar": (0, 1500)}),
    "air": (91, {"pm25": (0, 1000), "no2": (0, 500), "o3": (0, 1000), "temperature": (-30, 50)}),
}
"""The first day that is used, and the channels."""
VALVE_RUNS: Final = (0, 5, 10, 1, 3, 7, 9, 12, 14, 17)
OTHER_VALVE_RUNS: Final = (2, 8, 13, 4, 6, 11, 15, 16, 18, 19)
"""The runs that had no part in the choice of the classifier."""
TEACHERS: Final = 3
FAULT_DAY: Final = 180
_SPLIT: Final = 1_600_000_000


@dataclass(frozen=True)
class Logs:
    """One file for each machine, their description, and the seconds that train first; 0 for the default."""

    files: list[Path]
    description: Path
    learn: float = 0


def describe(directory: Path, head: str, ranges: dict[str, tuple[int, int]], more: str = "") -> Path:
    channels = (f"channels.{name} = {{ range = {list(each)}{more} }}" for name, each in ranges.items())
    (directory / "model.toml").write_text("\n".join([head, *channels]))
    return directory / "model.toml"


def _write_wide(path: Path, times: Any, columns: dict[str, Any], labels: Any) -> Path:
    """Write a table. ``labels`` has a text for each row, or whether it is a fault."""
    if labels.dtype == bool:
        labels = np.where(labels, "fault", "")
    with path.open("w") as file:
        print("time", *columns, "label", sep=",", file=file)
        for time, row, label in zip(times.tolist(), np.stack([*columns.values()], 1).tolist(), labels, strict=True):
            print(time, *("" if math.isnan(each) else f"{each:.7g}" for each in row), label, sep=",", file=file)
    return path


def skab(source: Path, directory: Path) -> Logs:
    """Return runs of a pump rig, each with one fault. As on SKAB's leaderboard, about 400 rows train."""
    data, files = np.load(source / "skab.npz"), []
    runs = (np.split(data[name], np.cumsum(data["lengths"])[:-1]) for name in ("time", "values", "anomaly"))
    lengths = []
    for number, (times, values, is_fault) in enumerate(zip(*runs, strict=True)):
        files.append(
            _write_wide(directory / f"run-{number}.csv", times, dict(zip(PUMP, values.T, strict=True)), is_fault > 0)
        )
        lengths.append(times[400] - times[0])
    return Logs(files, describe(directory, 'model = "detector"\nperiod = 1', PUMP), float(np.median(lengths)))


def solar(source: Path, directory: Path, *, has_faults: bool) -> Logs:
    """Return 307 days of a healthy solar heating plant, optionally with a fault of six hours every ten days.

    In turn, a tank's sensor drops to 5 degrees, or is noisy.
    """
    data, rng = np.load(source / "solar.npz"), np.random.default_rng(1)
    times = data["time"]
    columns = {name: each for name, each in zip(data["channels"], data["values"].T, strict=True) if name in SOLAR}
    is_fault = np.zeros(len(times), bool)
    for number, day in enumerate(range(12, 305, 10) if has_faults else ()):
        since = (times[0] // DAY + day) * DAY + 9 * HOUR
        rows = (times >= since) & (times < since + 6 * HOUR)
        is_fault |= rows
        if number % 2:
            columns["tank_low"][rows] += rng.normal(0, 8, rows.sum()).clip(-14, 14)
        else:
            columns["tank_high"][rows] = 5 + rng.normal(0, 0.1, rows.sum())
    file = _write_wide(directory / "solar.csv", times, columns, is_fault)
    return Logs([file], describe(directory, 'model = "detector"\nperiod = 60', SOLAR))


def rooms(source: Path, directory: Path, *, cold: tuple[int, ...] = (), days: int = 0, horizon: int = 0) -> Logs:
    """Return ten weeks of six rooms, of which two train. Each sensor reports at its own times.

    From each day in ``cold``, a room cools by 10 degrees, and stays cold for ``days``.
    """
    data, files = dict(np.load(source / "rooms.npz")), []
    start = data["time"][0] // 600 * 600 + DAY
    for room, name in enumerate(data["rooms"]):
        own = (
            (data["room"] == room) & (data["channel"] < 2) & (data["time"] >= start) & (data["time"] < start + 70 * DAY)
        )
        times, channels, values = (data[each][own] for each in ("time", "channel", "value"))
        labels = np.full(len(times), "", "U4")
        for day in cold:
            elapsed = times - start - day * DAY
            during = (elapsed >= 0) & (elapsed < days * DAY)
            labels[during] = "cold"
            during &= channels == 0
            values[during] -= 10 * (1 - np.exp(-elapsed[during] / (8 * HOUR)))
        rows = zip(np.array(list(ROOM))[channels], values, times, labels, strict=True)
        files.append(directory / f"{name}.csv")
        files[-1].write_text("entity,state,time,label\n" + "".join(",".join(map(str, row)) + "\n" for row in rows))
    head = f'model = "forecaster"\nhorizon = {horizon}' if horizon else 'model = "detector"'
    return Logs(files, describe(directory, f"{head}\nperiod = 600", ROOM, f", max_gap = {3 * HOUR}"), 14 * DAY)


def hourly(source: Path, directory: Path, *, name: str, horizon: int, new: int = 0) -> Logs:
    """Return homes or air stations that train for four weeks, and are scored on eight.

    With ``new``, that many have only three days of history. Only they are scored, and only for a week.
    """
    data, (first_day, ranges), files = np.load(source / f"{name}.npz"), HOURLY[name], []
    for number, values in enumerate(data["values"]):
        since, before = 0, 84
        if new:
            since, before = (25, 35) if number < new else (0, 28)
        rows = np.arange(24 * (first_day + since), 24 * (first_day + before))
        columns = dict(zip(ranges, values[rows].T, strict=True))
        times = data["start"] + HOUR * rows
        files.append(_write_wide(directory / f"{name}-{number}.csv", times, columns, np.full(len(rows), "")))
    head = f'model = "forecaster"\nperiod = {HOUR}\nhorizon = {horizon}'
    return Logs(files, describe(directory, head, ranges), 28 * DAY)


def valves(
    source: Path, directory: Path, *, taught: int = 3, runs: tuple[int, ...] = VALVE_RUNS, labeled: int = 10
) -> Logs:
    """Return ten pumps. The first ``taught`` have had a valve fault, and the others get it after 400 rows or more.

    Only the first ``labeled`` have labels before the training. The minute after a repair has no label.
    """
    data, files, splits = np.load(source / "skab.npz"), [], []
    values, faults = (np.split(data[name], np.cumsum(data["lengths"])[:-1]) for name in ("values", "anomaly"))
    for number, run in enumerate(np.flatnonzero(np.char.find(data["runs"], "valve") >= 0)[list(runs)]):
        first, last = np.flatnonzero(faults[run])[[0, -1]]
        split, end = (last, last) if number < taught else (400, len(values[run]))
        labels = np.full(end, "normal")
        labels[first:last] = "valve"
        labels[last : last + 60] = ""
        if number >= labeled:
            labels[:split] = ""
        columns = dict(zip(PUMP, values[run][:end].T, strict=True))
        files.append(_write_wide(directory / f"pump-{number}.csv", _SPLIT - split + np.arange(end), columns, labels))
        splits.append(split)
    head = 'model = "classifier"\nperiod = 1\nclasses = ["normal", "valve"]'
    return Logs(files, describe(directory, head, PUMP), float(max(splits)))


def wearers(source: Path, directory: Path) -> Logs:
    """Return wrist sensors. Every third recording of a wearer's activity comes after the training."""
    data, files, splits = dict(np.load(source / "hmp.npz")), [], []
    recordings = np.split(data["samples"] / 21 - 1.5, np.cumsum(data["lengths"])[:-1])
    pause = np.full((32, 3), np.nan)
    for wearer in np.unique(data["volunteer"]):
        earlier: list[tuple[Any, str]] = []
        later: list[tuple[Any, str]] = []
        for activity, name in enumerate(data["activities"]):
            own = np.flatnonzero((data["volunteer"] == wearer) & (data["activity"] == activity))
            for number, index in enumerate(own):
                # A recording's last row ends its label.
                part = [(recordings[index][:-1], name), (recordings[index][-1:], ""), (pause, "")]
                (later if number % 3 == 1 else earlier).extend(part)
        if later:
            values = np.concatenate([rows for rows, _ in earlier + later])
            labels = np.concatenate([np.full(len(rows), name) for rows, name in earlier + later])
            splits.append(sum(len(rows) for rows, _ in earlier))
            times = _SPLIT + (np.arange(len(values)) - splits[-1]) / 32
            columns = dict(zip("xyz", values.T, strict=True))
            files.append(_write_wide(directory / f"wearer-{wearer}.csv", times, columns, labels))
    head = f'model = "classifier"\nperiod = {1 / 32}\nclasses = {data["activities"].tolist()}'
    return Logs(files, describe(directory, head, dict.fromkeys("xyz", (-2, 2))), max(splits) / 32)


def stations_for_a_year(source: Path, directory: Path, *, channel: str, offset: float, days: int) -> Logs:
    """Return a year of six air stations, whose only fault is an offset in one channel.

    The first `TEACHERS` have it for three days in January, and label that month. The others label nothing, and have
    it for ``days`` from `FAULT_DAY` on.
    """
    data, files = np.load(source / "air.npz"), []
    ranges = HOURLY["air"][1] | {"temperature": (-50, 80)}
    for number, values in enumerate(data["values"][:6]):
        first, count = (15 + 4 * number, 3) if number < TEACHERS else (FAULT_DAY, days)
        during = slice(24 * first, 24 * (first + count))
        columns = dict(zip(ranges, values.T, strict=True))
        columns[channel][during] += offset
        labels = np.full(len(values), "", "U6")
        if number < TEACHERS:
            labels[: 24 * 28] = "normal"
            labels[during] = "offset"
        times = data["start"] + HOUR * np.arange(len(values))
        files.append(_write_wide(directory / f"station-{number}.csv", times, columns, labels))
    head = f'model = "classifier"\nperiod = {HOUR}\nclasses = ["normal", "offset"]'
    return Logs(files, describe(directory, head, ranges), 28 * DAY)
