"""How closely a sum matches the update of the only device that has labeled a fault.

Ten SKAB pumps train the built-in classifier with default settings. Some have labeled a valve fault, and the others
only 400 normal rows. The table has the cosine between the sum and one pump's quantized update: the mean of the seeds,
and their range. Each seed watches another pump. Ten unrelated updates of equal length would give 0.32.

    python -m bench.security.lone_fault skab.npz
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path
from typing import Any, Final, cast

import numpy as np

from bench.support import sensor_logs
from fleetfed import simulate
from fleetfed.sdk.models import as_run
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.readings.examples import read_machines
from fleetfed.shared.data.readings.payloads import Skipped

VALVE_RUNS: Final = [0, 5, 10, 1, 3, 7, 9, 12, 14, 17]
NORMAL_ROWS: Final = 400
SEEDS: Final = (1, 2, 3)
ROUNDS: Final = (1, 2, 5, 10, 20)


def write_logs(source: Path, directory: Path, *, faulty: int, seed: int) -> list[Path]:
    """Write each pump's labeled log. The first ``faulty`` logs end with a fault."""
    data = dict(np.load(source))
    values, is_fault = (np.split(data[name], np.cumsum(data["lengths"])[:-1]) for name in ("values", "anomaly"))
    runs = np.flatnonzero(np.char.find(data["runs"], "valve") >= 0)[VALVE_RUNS]
    logs = []
    for number, run in enumerate(np.roll(runs, 1 - seed)):
        rows = np.flatnonzero(is_fault[run])[-1] if number < faulty else NORMAL_ROWS
        logs.append(directory / f"pump-{number}.csv")
        with logs[-1].open("w") as file:
            print("time", *sensor_logs.PUMP, "label", sep=",", file=file)
            for row in range(rows):
                label = "valve" if is_fault[run][row] else "normal"
                print(data["time"][0] + row, *values[run][row], label, sep=",", file=file)
    return logs


def cosine(one: Any, other: Any) -> float:
    """Return the cosine, or 0 if quantization has rounded a whole update to zero."""
    lengths = np.linalg.norm(one) * np.linalg.norm(other)
    return float(one @ other / lengths) if lengths else 0.0


def measure(source: Path, *, faulty: int, seed: int) -> list[dict[str, float]]:
    """Return the figures of each round."""
    rounds = []

    def average(updates: dict[str, tuple[int, Any]]) -> Any:
        weighted = np.array([weight * delta for weight, delta in updates.values()])
        total = weighted.sum(axis=0)
        watched = weighted[0]
        figures = {
            "a pump with it": cosine(total, watched),
            "  if left out of the sum": cosine(total - watched, watched),
        }
        if faulty < len(updates):
            figures["a pump without it"] = cosine(total, weighted[-1])
        rounds.append(figures)
        return total / sum(weight for weight, _ in updates.values())

    with tempfile.TemporaryDirectory() as name:
        model = Path(name, "pumps.toml")
        channels = (f"channels.{channel}.range = {list(each)}" for channel, each in sensor_logs.PUMP.items())
        model.write_text("\n".join(['model = "classifier"', "period = 1", 'classes = ["normal", "valve"]', *channels]))
        logs = write_logs(source, Path(name), faulty=faulty, seed=seed)
        start = as_run(model, seed=seed)
        # A simulation would parse each log again in every round.
        devices = [read_machines(DataConfig(path=log), start.card, Skipped())[""] for log in logs]
    simulate(
        start,
        cast(Any, devices),
        max(ROUNDS),
        combine=average,
        seed=seed,
        workers=1,
        progress=False,
    )
    return rounds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("skab", type=Path, help="the file skab.npz")
    source = parser.parse_args().skab
    print(f"{'round':<26}", *(f"{number:>22}" for number in ROUNDS))
    for faulty in (1, 3, len(VALVE_RUNS)):
        runs = [measure(source, faulty=faulty, seed=seed) for seed in SEEDS]
        print(f"Pumps with the fault: {faulty}")
        for name in runs[0][0]:
            columns = ([run[number - 1][name] for run in runs] for number in ROUNDS)
            cells = (f"{np.mean(each):.2f} ({min(each):.2f} to {max(each):.2f})".rjust(22) for each in columns)
            print(f"  {name:<24}", *cells, flush=True)


if __name__ == "__main__":
    main()
