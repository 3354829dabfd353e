"""The anomaly detector's scoreboard: real logs from many sources, beside a baseline.

DIRECTORY has ``logs/*.csv.gz`` and ``servers.npz``. No detector sees a label. The scenarios are:

- steps: the labeled faults. A log without any gets a gross or a moderate step, or a detached channel, every ten days.
- rhythm: the logs without labels run twelve times as fast for 24 rows.
- lasting: those logs get a gross step that lasts five days.
- new: six servers with two days of history join six with two weeks. Only the new ones are scored, on real faults.

Each detector has five figures: the faults in which an alarm begins, the faults' time in alarm, the other time in alarm,
false alarms per week, and the longest false alarm in days. A total has the other time of the median log.

    python -m bench.learning.anomalies DIRECTORY
    python -m bench.learning.anomalies DIRECTORY --scenarios steps --seeds 1
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import numpy as np
import pandas as pd

from bench.support.anomaly_logs import Log, Tally, add_faults, combine, mahalanobis_alarms, read_log, runs, tally
from fleetfed.sdk.backtest.alarms import list_alarms
from fleetfed.sdk.backtest.exports import Hints, read_exports
from fleetfed.sdk.backtest.replay import FLEET, Backtest, Options, replay
from fleetfed.sdk.models import as_run

SCENARIOS: Final = ("steps", "rhythm", "lasting", "new")
MIN_FOUND_SHARE: Final = 0.65
MAX_OTHER_SHARE: Final = 0.05
MAX_FALSE_PER_WEEK: Final = 0.5
MAX_FALSE_DAYS: Final = 10
"""These limits apply to the steps of seed 1. Other seeds add other faults, some of which are harder."""


def backtest(logs: dict[str, Log]) -> Backtest:
    """Do what `fleetfed backtest --learn` does with the logs as CSV files."""
    learn = max(log.first * 86_400 // log.day for log in logs.values())
    with tempfile.TemporaryDirectory() as directory:
        for name, log in logs.items():
            log.table.dropna(how="all").to_csv(Path(directory, f"{name}.csv"), float_format="%.7g")
        exports = read_exports([Path(directory)], Hints(learn=learn))
        description = Path(directory, "detector.toml")
        description.write_text(exports.description)
        return replay(as_run(description, seed=1), exports.machines, Options(learn=learn))


def compare(result: Backtest, name: str, log: Log) -> list[Tally]:
    times = log.table.index.to_numpy().astype("datetime64[s]").astype(float)
    is_alarm = np.zeros(len(times), bool)
    for alarm in list_alarms(result, FLEET):
        if alarm.machine == name:
            is_alarm[(times >= alarm.since) & (times < alarm.before)] = True
    return [tally(log, is_alarm), tally(log, mahalanobis_alarms(log))]


def single_logs(directory: Path, scenario: str, seed: int) -> Iterator[tuple[str, list[Tally]]]:
    for path in sorted(directory.glob("logs/*.csv.gz")):
        name = path.name.removesuffix(".csv.gz")
        log = read_log(path)
        if not log.faults:
            add_faults(log, scenario, np.random.default_rng([seed, *path.name.encode()]))
        elif scenario != "steps":
            continue
        yield name, compare(backtest({name: log}), name, log)


def new_machines(directory: Path, seed: int) -> Iterator[tuple[str, list[Tally]]]:
    data = dict(np.load(directory / "servers.npz"))
    day = 288
    times = pd.date_range("2020-01-01", periods=data["values"].shape[1], freq="5min", name="time")
    new_numbers = sorted(np.random.default_rng(seed).permutation(12)[:6])
    logs = {}
    for number, (values, is_fault) in enumerate(zip(data["values"], data["fault"], strict=True)):
        # The labels begin after 30 days.
        history = (2 if number in new_numbers else 14) * day
        rows = slice(30 * day - history, 37 * day)
        table = pd.DataFrame(values[rows].astype(float), times[rows], data["channels"])
        logs[f"server-{number}"] = Log(table, day, history, runs(is_fault[rows]))
    result = backtest(logs)
    for name in (f"server-{number}" for number in new_numbers):
        yield name, compare(result, name, logs[name])


def show(name: str, tallies: list[Tally]) -> None:
    cells = (
        f"{row.found:3}/{row.faults:<3}{row.fault_share:5.0%}{row.other_share:7.1%}"
        f"{row.false_alarms / row.weeks:8.2f}{row.longest_days:5.1f}"
        for row in tallies
    )
    print(f"{name:16}", *cells, sep=" | ", flush=True)


def is_within_limits(total: Tally) -> bool:
    return (
        total.found >= MIN_FOUND_SHARE * total.faults
        and total.other_share <= MAX_OTHER_SHARE
        and total.false_alarms <= MAX_FALSE_PER_WEEK * total.weeks
        and total.longest_days <= MAX_FALSE_DAYS
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--scenarios", nargs="+", choices=SCENARIOS, default=SCENARIOS)
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    options = parser.parse_args()
    is_met = True
    for scenario in options.scenarios:
        for seed in options.seeds:
            print(f"\n{f'{scenario}, seed {seed}':16} | {'FleetFed':32} | NumPy Mahalanobis")
            if scenario == "new":
                results = new_machines(options.directory, seed)
            else:
                results = single_logs(options.directory, scenario, seed)
            rows = []
            for name, tallies in results:
                show(name, tallies)
                rows.append(tallies)
            totals = [combine(list(column)) for column in zip(*rows, strict=True)]
            show("total", totals)
            if (scenario, seed) == ("steps", 1):
                is_met = is_within_limits(totals[0])
    if not is_met:
        sys.exit("A limit is missed.")


if __name__ == "__main__":
    main()
