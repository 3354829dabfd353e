"""The built-in detector and forecaster on real sensors, with default settings, beside each machine alone and no model.

DIRECTORY has ``solar.npz`` (a solar heating plant, Strittmatter 2018), ``skab.npz`` (34 runs of a pump rig, Katser and
Kozitsin 2020) and ``rooms.npz`` (six rooms, Fraunhofer IBP 2018). They become CSV files, which `fleetfed backtest`
replays. Figures that begin with "raw" judge each score before the alarm's delays.

    python -m bench.learning.sensors DIRECTORY
    python -m bench.learning.sensors DIRECTORY --parts skab --seeds 1 --fleet-only
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import warnings
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Final

import numpy as np
from sklearn.metrics import f1_score, roc_auc_score

import fleetfed
from bench.support import sensor_logs
from bench.support.sensor_logs import HOUR, Logs
from fleetfed.sdk.backtest.exports import Hints, read_exports
from fleetfed.sdk.backtest.figures import during_faults, faults_of, summarize
from fleetfed.sdk.backtest.playback import MachineLog, ReplayedMachine
from fleetfed.sdk.backtest.replay import BASELINE, DETECTOR, FIRST_ROUNDS, Backtest, Options, replay
from fleetfed.sdk.backtest.timeline import WEEK
from fleetfed.sdk.models import as_run
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.readings.recording import Recording

Scores = dict[str, float]
FORECAST_LIMIT: Final = 1.15
MEMORY_LIMIT: Final = 1000


@dataclass(frozen=True)
class Part:
    """Some logs, the seconds between their releases, and the limits of the fleet's means."""

    title: str
    write: Callable[[Path, Path], Logs]
    renew: float = WEEK
    has_alone: bool = True
    least: Scores = field(default_factory=dict)
    most: Scores = field(default_factory=dict)


DETECTORS: Final = {
    "solar": Part(
        "The healthy solar plant",
        partial(sensor_logs.solar, has_faults=False),
        most={"false alarms a day": 0.5, "worst month": 0.06},
    ),
    "solar-faults": Part(
        "The solar plant with 30 faults", partial(sensor_logs.solar, has_faults=True), least={"faults found": 28}
    ),
    "skab": Part(
        "SKAB. Its leaderboard's best has an F1 of 0.78 with 0.14 false alarms",
        sensor_logs.skab,
        # One run's fault begins so early that it cannot train alone.
        has_alone=False,
        least={"raw AUC": 0.82, "raw F1": 0.75},
        most={"raw unlabeled rows": 0.15},
    ),
    "skab-12": Part(
        "12 runs of SKAB",
        partial(sensor_logs.skab, every=3, as_recorded=False),
        least={"faults found": 11},
        most={"alarms": 24},
    ),
    "cold": Part(
        "Six rooms that are cold for two days, four times, without renewals",
        partial(sensor_logs.rooms, cold=(16, 23, 30, 37), days=2),
        renew=0,
        least={"raw faults found": 0.95},
        most={"raw normal rows": 0.02},
    ),
    "lasting": Part(
        "Six rooms that twice stay cold for nine days",
        partial(sensor_logs.rooms, cold=(17, 48), days=9),
        least={"faults' time in alarm": 0.75},
    ),
}


def read(logs: Logs) -> dict[str, Recording]:
    return read_exports(logs.files, Hints(files="machines"), series=as_run(logs.description).card.series).machines


def score_alarms(backtest: Backtest, kind: str) -> Scores:
    found = summarize(backtest, kind)
    scores = {
        "alarms": found.alarms,
        "false alarms": found.false_alarms,
        "false alarms a day": found.false_alarms / found.machine_days,
        "other time in alarm": found.false_time_in_alarm or 0,
        "longest false alarm, h": found.longest_false_alarm / HOUR,
    }
    if not found.faults:
        return scores | {"worst month": found.worst_month or 0}
    scores |= {
        "faults": found.faults,
        "faults found": found.faults_found,
        "in an earlier alarm": found.faults_in_earlier_alarm,
        "median delay, min": (found.median_delay or 0) / 60,
        "faults' time in alarm": found.fault_time_in_alarm or 0,
    }
    return scores | score_rows(backtest, kind)


def score_rows(backtest: Backtest, kind: str) -> Scores:
    """Judge the scores before any delay. A normal row's whole window lies outside the faults."""
    aucs, truths, answers, normal, found = [], [], [], [], []
    for name, everything in backtest.results[kind].items():
        log, results = backtest.logs[name], everything[np.isfinite(everything["score"])]
        is_fault, is_high = during_faults(log, results), results["score"] > 1
        if 0 < is_fault.sum() < len(results):
            aucs.append(roc_auc_score(is_fault, results["score"]))
        truths.append(is_fault)
        answers.append(is_high)
        window = (backtest.run.card.input_shape[0] - 1) * log.series.period
        normal.append(is_high[~during_faults(log, results, window)])
        for fault in faults_of(log):
            found.append(is_high[(results["time"] >= fault.since) & (results["time"] < fault.before)].any())
    truth, answer = np.concatenate(truths), np.concatenate(answers)
    return {
        "raw faults found": float(np.mean(found)),
        "raw AUC": float(np.mean(aucs)),
        "raw F1": f1_score(truth, answer),
        "raw unlabeled rows": answer[~truth].mean(),
        "raw normal rows": np.concatenate(normal).mean(),
    }


def show(columns: dict[str, list[Scores]], least: Scores, most: Scores) -> bool:
    """Print the mean and the range over the seeds, and return whether the fleet's means are within the limits."""
    print(f"{'':<24}", *(f"{name:<28}" for name in columns), "limit")
    is_met = True
    for key in columns["fleet"][0]:
        values = [np.array([row[key] for row in rows]) for rows in columns.values()]
        cells = (f"{each.mean():.3g} ({each.min():.3g} to {each.max():.3g})" for each in values)
        is_within = bool(least.get(key, -np.inf) <= values[0].mean() <= most.get(key, np.inf))
        limit = f"{(least | most).get(key, '')}{'' if is_within else ' MISSED'}"
        print(f"{key:<24}", *(f"{each:<28}" for each in cells), limit, flush=True)
        is_met &= is_within
    return is_met


def compare_detectors(part: Part, logs: Logs, seeds: list[int], *, fleet_only: bool) -> bool:
    print(f"\n{part.title}")
    machines = read(logs)
    columns: dict[str, list[Scores]] = {"fleet": []}
    for seed in seeds:
        start = as_run(logs.description, seed=seed)
        # Z-scores do not depend on the seed.
        options = Options(learn=logs.learn, renew=part.renew, seed=seed, baseline=BASELINE not in columns)
        fleet = replay(start, machines, options)
        columns["fleet"].append(score_alarms(fleet, DETECTOR))
        if options.baseline:
            columns[BASELINE] = [score_alarms(fleet, BASELINE)]
        if len(machines) > 1 and part.has_alone and not fleet_only:
            alone = {}
            for name, recording in machines.items():
                alone.update(replay(start, {name: recording}, replace(options, baseline=False)).results[DETECTOR])
            columns.setdefault("alone", []).append(score_alarms(replace(fleet, results={DETECTOR: alone}), DETECTOR))
    return show(columns, part.least, part.most)


def compare_forecasts(logs: Logs, seeds: list[int]) -> bool:
    print("\nSix rooms, an hour ahead: the error over that of the last value")
    card = as_run(logs.description).card
    assert card.series is not None
    earlier, later = [], []
    for name, recording in read(logs).items():
        log = MachineLog(name, recording, card.series)
        split = log.span[0] + logs.learn
        examples = ReplayedMachine(log, card, DataConfig(), 1, split).examples(split)
        earlier.append((examples.x, examples.y))
        spans = log.grid.windows(log.rows_between(split, log.span[1]), card.input_shape[0] + card.series.horizon)
        later.append(spans[np.isfinite(spans).all((1, 2))])
    spans = np.concatenate(later)
    x, truth, rows = spans[:, : card.input_shape[0]], spans[:, -1], []
    for seed in seeds:
        run = fleetfed.simulate(logs.description, earlier, FIRST_ROUNDS, seed=seed, progress=False)
        ratios = abs(run.predict(x) - truth).mean(0) / abs(x[:, -1] - truth).mean(0)
        rows.append(dict(zip(card.series.names, ratios, strict=True)))
    return show({"fleet": rows}, {}, dict.fromkeys(card.series.names, FORECAST_LIMIT))


def measure_command(logs: Logs) -> bool:
    print("\nThe whole command on the solar plant, without a description", flush=True)
    command = [sys.executable, "-m", "fleetfed.cli", "backtest", *map(str, logs.files)]
    process = subprocess.Popen(command, cwd=logs.description.parent)
    _, process.returncode, usage = os.wait4(process.pid, 0)
    megabytes = usage.ru_maxrss * 1024 / 1e6
    print(f"{usage.ru_utime + usage.ru_stime:.0f} s of CPU time, and {megabytes:.0f} MB. Limit: {MEMORY_LIMIT} MB")
    return process.returncode == 0 and megabytes < MEMORY_LIMIT


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path)
    parts = ["cost", *DETECTORS, "forecast"]
    parser.add_argument("--parts", nargs="+", choices=parts, default=parts)
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--fleet-only", action="store_true")
    options = parser.parse_args()
    met = []
    warnings.simplefilter("ignore")
    for name in options.parts:
        with tempfile.TemporaryDirectory() as directory:
            places = options.directory, Path(directory)
            if name == "forecast":
                met.append(compare_forecasts(sensor_logs.rooms(*places, horizon=6), options.seeds))
            elif name == "cost":
                met.append(measure_command(sensor_logs.solar(*places, has_faults=False)))
            else:
                part = DETECTORS[name]
                met.append(compare_detectors(part, part.write(*places), options.seeds, fleet_only=options.fleet_only))
    print("\nAll limits are met." if all(met) else "\nA limit is missed.")
    return 0 if all(met) else 1


if __name__ == "__main__":
    sys.exit(main())
