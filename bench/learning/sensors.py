"""The built-in models on real sensors, with default settings, beside each machine alone and simple baselines.

DIRECTORY has ``solar.npz`` (a solar heating plant, Strittmatter 2018), ``skab.npz`` (34 runs of a pump rig, Katser and
Kozitsin 2020), ``rooms.npz`` (six rooms, Fraunhofer IBP 2018), ``homes.npz`` (CityLearn 2022), ``air.npz`` (Zhang et
al. 2017) and ``hmp.npz`` (wrist sensors, Bruno et al. 2013). They become CSV files, which `fleetfed backtest` replays.
Figures that begin with "raw" judge each score before the alarm's delays. The detector's main benchmark is
`bench.learning.anomalies`.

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
from typing import Any, Final

import numpy as np
from sklearn.metrics import balanced_accuracy_score, f1_score, roc_auc_score

from bench.support import sensor_controls, sensor_logs
from bench.support.sensor_logs import DAY, HOUR, Logs
from fleetfed.sdk.backtest import classes, forecasts
from fleetfed.sdk.backtest.alarms import count_alarms, during_faults, faults_of
from fleetfed.sdk.backtest.exports import Hints, read_exports
from fleetfed.sdk.backtest.playback import is_answered
from fleetfed.sdk.backtest.replay import FLEET, Backtest, Options, replay, series_of
from fleetfed.sdk.backtest.timeline import WEEK_SECONDS
from fleetfed.sdk.models import as_run
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.readings.recording import Recording

Scores = dict[str, float]
Columns = dict[str, Scores]
OVER_BEST: Final = "over the best baseline"
MEMORY_LIMIT: Final = 1000


@dataclass(frozen=True)
class Part:
    """Some logs, the seconds between their releases, and the limits of the fleet's means."""

    title: str
    write: Callable[[Path, Path], Logs]
    renew: float = WEEK_SECONDS
    has_alone: bool = True
    least: Scores = field(default_factory=dict)
    most: Scores = field(default_factory=dict)


DETECTORS: Final = {
    "solar-faults": Part(
        "The solar plant with 15 steps and 15 noisy sensors",
        partial(sensor_logs.solar, has_faults=True),
        least={"faults found": 20},
    ),
    "skab": Part(
        "SKAB. Its leaderboard's best has an F1 of 0.78 with 0.14 false alarms",
        sensor_logs.skab,
        least={"raw AUC": 0.82, "raw F1": 0.75},
        most={"raw unlabeled rows": 0.15},
    ),
    "cold": Part(
        "Six rooms that are cold for two days, four times, with weekly calibrations only",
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
CLASSIFIERS: Final = {
    "valves": Part(
        "Three pumps have had a valve fault, and seven others get it",
        sensor_logs.valves,
        least={"named": 0.8},
        most={"false": 0.1},
    ),
    "valves-one": Part("The same if only one pump has had it", partial(sensor_logs.valves, taught=1)),
    "valves-unlabeled": Part("The same if the seven have no label at all", partial(sensor_logs.valves, labeled=3)),
    "valves-other": Part("The same on ten other runs", partial(sensor_logs.valves, runs=sensor_logs.OTHER_VALVE_RUNS)),
    "wearers": Part("14 activities of wearers", sensor_logs.wearers, least={"accuracy": 0.43, "mean recall": 0.32}),
}
RENEWALS: Final = {
    f"year-{channel}-{offset}": Part(
        f"A year of air stations without labels, whose {channel} is {offset} too high for six weeks in summer",
        partial(sensor_logs.stations_for_a_year, channel=channel, offset=offset, days=42),
        has_alone=False,
    )
    for channel, offset in (("temperature", 20), ("temperature", 10))
}
FORECASTERS: Final = {
    # The baselines train once, so the forecaster gets no renewals either.
    name: Part(title, write, renew=0, most={OVER_BEST: 1.03})
    for name, title, write in (
        ("homes-6", "17 homes, six hours ahead", partial(sensor_logs.hourly, name="homes", horizon=6)),
        ("homes-24", "17 homes, a day ahead", partial(sensor_logs.hourly, name="homes", horizon=24)),
        ("air", "12 air stations, an hour ahead", partial(sensor_logs.hourly, name="air", horizon=1)),
        ("rooms", "Six rooms, an hour ahead", partial(sensor_logs.rooms, horizon=6)),
    )
} | {
    f"new-{name}": Part(
        f"The next week of five machines ({name}) that are three days old, in an older fleet, six hours ahead",
        partial(sensor_logs.hourly, name=name, horizon=6, new=5),
        renew=0,
    )
    for name in sensor_logs.HOURLY
}


def read(logs: Logs) -> dict[str, Recording]:
    return read_exports(logs.files, Hints(files="machines"), series=as_run(logs.description).card.series).machines


def score_alarms(backtest: Backtest, kind: str) -> Scores:
    found = count_alarms(backtest, kind)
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


def score_detectors(backtest: Backtest) -> Columns:
    return {kind: score_alarms(backtest, kind) for kind in backtest.results}


def as_arrays(backtest: Backtest) -> list[tuple[Any, Any, int]]:
    """Return each machine's rows, their labels, and how many of them have trained."""
    machines = []
    for name, log in backtest.logs.items():
        rows = np.arange(log.rows[0], log.rows[-1] + 1)
        times, labels = rows * log.series.period, np.full(len(rows), "", "U20")
        for stretch in log.recording.stretches:
            labels[slice(*np.searchsorted(times, stretch[:2]))] = stretch.label
        split = np.searchsorted(times, backtest.times.starts[name] + backtest.times.releases[0])
        machines.append((log.grid.values(rows), labels, int(split)))
    return machines


def score_classifiers(backtest: Backtest) -> Columns:
    has_fault, columns = backtest.run.card.names_faults, {}
    for kind, found in classes.summarize(backtest).figures.items():
        columns[kind] = {"accuracy": found.accuracy, "mean recall": found.mean_recall, "no answer": found.unanswered}
        if has_fault:
            columns[kind] |= {"named": found.named["valve"], "false": found.false["valve"]}
    truth, answer = sensor_controls.forest(as_arrays(backtest), standardize=has_fault)
    forest = {
        "accuracy": np.mean(truth == answer),
        "mean recall": balanced_accuracy_score(truth, answer),
        "no answer": 0,
    }
    if has_fault:
        is_named = answer == "valve"
        forest |= {"named": is_named[truth == "valve"].mean(), "false": is_named[truth != "valve"].mean()}
    return columns | {"a forest on all data": forest}


def score_renewals(backtest: Backtest) -> Columns:
    """Return how often the machines without labels name the fault, in each part of the year."""
    names = sorted(backtest.logs)[sensor_logs.TEACHERS :]
    results = np.concatenate([backtest.results[FLEET][name] for name in names])
    results = results[is_answered(results)]
    days = (results["time"] - backtest.times.starts[names[0]]) / DAY - sensor_logs.FAULT_DAY
    parts = {
        "false, winter to summer": (-365, 0),
        "named, first week": (1.25, 7),
        "named, sixth week": (35, 42),
        "false, summer to winter": (43.25, 365),
    }
    return {FLEET: {key: results["label"][(days >= a) & (days < b)].mean() for key, (a, b) in parts.items()}}


def score_forecasters(backtest: Backtest) -> Columns:
    """Return each channel's error over that of the last value."""
    series, figures = series_of(backtest.run.card), forecasts.summarize(backtest).figures
    trivial = np.array(list(figures[forecasts.LAST_VALUE_BASELINE].errors.values()))
    ratios = {kind: np.array(list(figures[kind].errors.values())) / trivial for kind in backtest.results}
    day = round(DAY / series.period)
    errors = [sensor_controls.forecast_errors(x, split, series.horizon, day) for x, _, split in as_arrays(backtest)]
    for kind in ("usual day", "ridge"):
        ratios[kind] = sum(each[kind] for each in errors) / sum(each["last value"] for each in errors)
    best = min(1, ratios["usual day"].mean(), ratios["ridge"].mean())
    return {
        kind: dict(zip(series.names, each, strict=True)) | {"mean": each.mean(), OVER_BEST: each.mean() / best}
        for kind, each in ratios.items()
    }


def compare(part: Part, logs: Logs, score: Callable[[Backtest], Columns], seeds: list[int], base: Options) -> bool:
    print(f"\n{part.title}")
    machines = read(logs)
    columns: dict[str, list[Scores]] = {}
    for seed in seeds:
        options = replace(base, learn=logs.learn, renew=part.renew, seed=seed)
        for kind, scores in score(replay(as_run(logs.description, seed=seed), machines, options)).items():
            columns.setdefault(kind, []).append(scores)
    return show(columns, part.least, part.most)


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
    kinds = (
        (DETECTORS, score_detectors),
        (CLASSIFIERS, score_classifiers),
        (RENEWALS, score_renewals),
        (FORECASTERS, score_forecasters),
    )
    known = {name: (part, score) for parts, score in kinds for name, part in parts.items()}
    parts = ["cost", *known]
    parser.add_argument("--parts", nargs="+", choices=parts, default=parts)
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--fleet-only", action="store_true")
    parser.add_argument("--holdout", type=float, default=DataConfig().holdout)
    options = parser.parse_args()
    met = []
    warnings.simplefilter("ignore")
    for name in options.parts:
        with tempfile.TemporaryDirectory() as directory:
            places = options.directory, Path(directory)
            if name == "cost":
                met.append(measure_command(sensor_logs.solar(*places, has_faults=False)))
            else:
                part, score = known[name]
                alone = part.has_alone and not options.fleet_only
                base = Options(alone=alone, data=DataConfig(holdout=options.holdout))
                # Nothing in the detector is random.
                seeds = options.seeds[:1] if name in DETECTORS else options.seeds
                met.append(compare(part, part.write(*places), score, seeds, base))
    print("\nAll limits are met." if all(met) else "\nA limit is missed.")
    return 0 if all(met) else 1


if __name__ == "__main__":
    sys.exit(main())
