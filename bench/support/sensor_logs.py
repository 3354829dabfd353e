"""Real sensor data as the CSV files that `bench.learning.sensors` replays. This shares no code with FleetFed."""

from __future__ import annotations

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


@dataclass(frozen=True)
class Logs:
    """One file for each machine, their description, and the seconds that train first; 0 for the default."""

    files: list[Path]
    description: Path
    learn: float = 0


def _describe(directory: Path, head: str, ranges: dict[str, tuple[int, int]], more: str = "") -> Path:
    channels = (f"channels.{name} = {{ range = {list(each)}{more} }}" for name, each in ranges.items())
    (directory / "model.toml").write_text("\n".join([head, *channels]))
    return directory / "model.toml"


def _write_wide(path: Path, times: Any, columns: dict[str, Any], is_fault: Any) -> Path:
    with path.open("w") as file:
        print("time", *columns, "label", sep=",", file=file)
        for time, row, fault in zip(times.tolist(), np.stack([*columns.values()], 1).tolist(), is_fault, strict=True):
            print(time, *(f"{each:.7g}" for each in row), "fault" if fault else "", sep=",", file=file)
    return path


def skab(source: Path, directory: Path, *, every: int = 1, as_recorded: bool = True) -> Logs:
    """Return runs of a pump rig, each with one fault. As on SKAB's leaderboard, about 400 rows train.

    The leaderboard ignores the gaps in the times, and the labels of those rows. So does this, unless ``as_recorded``.
    """
    data, files = np.load(source / "skab.npz"), []
    runs = (np.split(data[name], np.cumsum(data["lengths"])[:-1])[::every] for name in ("time", "values", "anomaly"))
    lengths = []
    for number, (recorded, values, is_fault) in enumerate(zip(*runs, strict=True)):
        times = recorded
        if not as_recorded:
            times = recorded[0] + np.arange(len(recorded))
            is_fault[:400] = False
        files.append(
            _write_wide(directory / f"run-{number}.csv", times, dict(zip(PUMP, values.T, strict=True)), is_fault)
        )
        lengths.append(times[400] - times[0])
    return Logs(files, _describe(directory, 'model = "detector"\nperiod = 1', PUMP), float(np.median(lengths)))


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
    return Logs([file], _describe(directory, 'model = "detector"\nperiod = 60', SOLAR))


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
    return Logs(files, _describe(directory, f"{head}\nperiod = 600", ROOM, f", max_gap = {3 * HOUR}"), 14 * DAY)
