"""The built-in detector and forecaster on real sensors, with default settings, beside each device alone and no model.

DIRECTORY has ``skab.npz`` (34 runs of a pump rig, Katser and Kozitsin 2020) and ``rooms.npz`` (six rooms, Fraunhofer
IBP 2018). Each run or room is a device, whose log is a CSV file. SKAB's first 400 rows train, as on its leaderboard.
The rooms train for two weeks, and are scored on the next eight without any renewal. The test windows, the scores and
the rows without a model share no code with FleetFed.

"A tenth" trains on the first tenth of each device's windows. Thresholds still come from the whole log, so the rows
differ only in their model.

    python -m bench.learning.sensors DIRECTORY
    python -m bench.learning.sensors DIRECTORY --parts skab --seeds 1 --fleet-only
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import warnings
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import numpy as np
from sklearn.metrics import f1_score, roc_auc_score

import fleetfed
from fleetfed.sdk.models import as_run
from fleetfed.shared.data import dataset
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.model.interpreter import Adam, Model
from fleetfed.shared.model.series import ANOMALY_MARGIN
from fleetfed.shared.model.table import write_weights

ROUNDS: Final = 20
WINDOW: Final = 30
DAY: Final = 86_400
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
ROOM_GAP: Final = 10_800
Scores = dict[str, float]


@dataclass(frozen=True)
class Device:
    """A device's log, its windows during and after that log, and the fault flags or targets of the later ones."""

    log: Path
    earlier: Any
    later: Any
    truth: Any


def held(times: Any, values: Any, at: Any, gap: float = np.inf) -> Any:
    latest = np.searchsorted(times, at, "right") - 1
    return np.where((latest >= 0) & (at - times[latest] <= gap), values[latest], np.nan).astype(np.float32)


def read_skab(path: Path, directory: Path) -> list[Device]:
    data, devices = np.load(path), []
    runs = (np.split(data[name], np.cumsum(data["lengths"])[:-1]) for name in ("time", "values", "anomaly"))
    for number, (times, values, is_fault) in enumerate(zip(*runs, strict=True)):
        log = directory / f"run-{number}.csv"
        np.savetxt(log, np.c_[times, values][:400], "%.12g", ",", header=",".join(["time", *PUMP]), comments="")
        at = times[:, None] + np.arange(1 - WINDOW, 1)
        windows = np.stack([held(times, column, at) for column in values.T], axis=-1)
        devices.append(Device(log, windows[WINDOW:400], windows[400:], is_fault[400:]))
    return devices


def read_rooms(path: Path, directory: Path) -> list[Device]:
    data, devices = dict(np.load(path)), []
    start = data["time"][0] // 600 * 600 + DAY
    ends = np.arange(start, start + 70 * DAY, 600)
    at = ends[:, None] + 600 * np.array([*range(1 - WINDOW, 1), 6])
    for room, name in enumerate(data["rooms"]):
        lines, columns = ["entity,state,time\n"], []
        for number, channel in enumerate(ROOM):
            own = (data["room"] == room) & (data["channel"] == number)
            times, values = data["time"][own], data["value"][own]
            lines += (f"{channel},{v},{t}\n" for t, v in zip(times, values, strict=True) if 0 <= t - start < 14 * DAY)
            columns.append(held(times, values, at, ROOM_GAP))
        log = directory / f"{name}.csv"
        log.write_text("".join(lines))
        rows = np.stack(columns, axis=-1)
        is_whole, is_later = np.isfinite(rows).all((1, 2)), ends >= start + 14 * DAY
        later = rows[is_whole & is_later]
        devices.append(Device(log, rows[is_whole & ~is_later, :-1], later[:, :-1], later[:, -1]))
    return devices


def describe(path: Path, head: str, ranges: dict[str, tuple[int, int]], more: str = "") -> Path:
    channels = (f"channels.{name} = {{ range = {list(each)}{more} }}" for name, each in ranges.items())
    path.write_text("\n".join([head, *channels]))
    return path


def train(model: Path, devices: Sequence[Device], seed: int, *, alone: bool, fraction: float) -> list[fleetfed.Run]:
    """Return the model of each device."""
    start, data = as_run(model, seed=seed), []
    for device in devices:
        whole = dataset.load(DataConfig(path=device.log), start.card)
        count = round(fraction * len(whole))
        data.append((whole.x[:count], whole.y[:count] if whole.y.size else None))
    if alone:
        return [train_alone(start, each, seed) for each in data]
    return [fleetfed.simulate(start, data, ROUNDS, seed=seed, workers=1, progress=False)] * len(devices)


def train_alone(start: fleetfed.Run, arrays: Any, seed: int) -> fleetfed.Run:
    """Train for as many epochs as a device of the fleet does, in float32."""
    training, _ = dataset.split(dataset.load(DataConfig(), start.card, arrays=arrays), holdout=0.2, seed=0)
    x, y = training.batch(np.arange(len(training)))
    file, rng = bytearray(start.model), np.random.default_rng(seed)
    rate = start.card.optimizer and start.card.optimizer.learning_rate
    assert isinstance(rate, float)
    with Model(start.model, start.card) as model:
        for _ in range(ROUNDS):
            model.train_epoch(x, y, optimizer=Adam(lr=rate), order=rng.permutation(len(x)))
        write_weights(file, start.card.table, model.get_weights())
    return replace(start, model=bytes(file))


def anomaly_scores(run: fleetfed.Run | None, device: Device) -> Any:
    """Return each later window's error over the threshold. Without a model, the error is the mean squared z-score."""
    if run is not None:
        found = run.anomaly(device.later, normal=device.log)
        return found.error / found.threshold
    mean, std = device.earlier.mean((0, 1)), device.earlier.std((0, 1))
    normal, later = (np.square((x - mean) / std).mean((1, 2)) for x in (device.earlier, device.later))
    return later / (ANOMALY_MARGIN * np.quantile(normal, 0.99))


def score_faults(runs: Sequence[Any], devices: Sequence[Device]) -> Scores:
    scores, truths = list(map(anomaly_scores, runs, devices)), [device.truth for device in devices]
    alarms, is_fault = np.concatenate(scores) > 1, np.concatenate(truths)
    auc = float(np.mean(list(map(roc_auc_score, truths, scores))))
    return {"AUC": auc, "F1": f1_score(is_fault, alarms), "false alarms": alarms[~is_fault].mean()}


def score_false_alarms(runs: Sequence[Any], devices: Sequence[Device]) -> Scores:
    return {"false alarms": float(np.mean(np.concatenate(list(map(anomaly_scores, runs, devices))) > 1))}


def score_forecasts(runs: Sequence[Any], devices: Sequence[Device]) -> Scores:
    """Return each channel's mean absolute error over that of the last value."""
    truth = np.concatenate([device.truth for device in devices])
    last = forecasts = np.concatenate([device.later[:, -1] for device in devices])
    if runs[0] is not None:
        forecasts = np.concatenate([run.predict(device.later) for run, device in zip(runs, devices, strict=True)])
    return dict(zip(ROOM, abs(forecasts - truth).mean(0) / abs(last - truth).mean(0), strict=True))


def compare(model: Path, devices: list[Device], score: Callable[..., Scores], options: argparse.Namespace) -> Scores:
    """Print the mean and the range over the seeds for each way to train, and return the fleet's means."""

    def show(name: str, rows: list[Scores]) -> Scores:
        columns = {key: np.array([row[key] for row in rows]) for key in rows[0]}
        cells = (f"{key} {each.mean():.3f} ({each.min():.3f} to {each.max():.3f})" for key, each in columns.items())
        print(f"{name:<16}", *cells, sep="  ", flush=True)
        return {key: float(each.mean()) for key, each in columns.items()}

    def measure(name: str, *, alone: bool, fraction: float) -> Scores:
        trained = (train(model, devices, seed, alone=alone, fraction=fraction) for seed in options.seeds)
        return show(name, [score(runs, devices) for runs in trained])

    fleet = measure("fleet", alone=False, fraction=1)
    if not options.fleet_only:
        measure("alone", alone=True, fraction=1)
        measure("fleet, a tenth", alone=False, fraction=0.1)
        measure("alone, a tenth", alone=True, fraction=0.1)
    show("no model", [score([None] * len(devices), devices)])
    return fleet


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path)
    parts = ["skab", "rooms", "forecast"]
    parser.add_argument("--parts", nargs="+", choices=parts, default=parts)
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--fleet-only", action="store_true")
    options = parser.parse_args()
    met: list[bool] = []
    warnings.simplefilter("ignore")
    with tempfile.TemporaryDirectory() as name:
        directory, file, gap = Path(name), Path(name, "model.toml"), f", max_gap = {ROOM_GAP}"
        rooms = read_rooms(options.directory / "rooms.npz", directory)
        if "skab" in options.parts:
            print("\nSKAB. Limits: AUC 0.82, F1 0.75, false alarms 0.15. Its leaderboard's best: F1 0.78 with 0.14")
            pumps = read_skab(options.directory / "skab.npz", directory)
            found = compare(describe(file, 'model = "detector"\nperiod = 1', PUMP), pumps, score_faults, options)
            met += found["AUC"] >= 0.82, found["F1"] >= 0.75, found["false alarms"] <= 0.15
        if "rooms" in options.parts:
            print("\nSix rooms without faults. Limit: false alarms 0.02")
            model = describe(file, 'model = "detector"\nperiod = 600', ROOM, gap)
            met.append(compare(model, rooms, score_false_alarms, options)["false alarms"] <= 0.02)
        if "forecast" in options.parts:
            print("\nSix rooms, an hour ahead: the error over that of the last value. Limit: 1.15")
            model = describe(file, 'model = "forecaster"\nperiod = 600\nhorizon = 6', ROOM, gap)
            met.append(max(compare(model, rooms, score_forecasts, options).values()) <= 1.15)
    print("\nAll limits are met." if all(met) else "\nA limit is missed.")
    return 0 if all(met) else 1


if __name__ == "__main__":
    sys.exit(main())
