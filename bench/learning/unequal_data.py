"""Whether a device with much more data than the others counts, and what its partial work does to the model.

Four real devices train the digits model with the demo's settings. One of them has 10 or 60 times the others' data: its
own examples, repeated with noise. Each fleet runs twice: with no time limit, and with a quarter of the time that the
large device needed. Accuracy is the mean of the last three rounds, on the validation set.

    python -m bench.learning.unequal_data
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import sys
import tempfile
from pathlib import Path
from typing import Any, Final

from bench.support.local_run import LocalRun, run
from fleetfed.shared.trust.policy import Policy

TRAINING: Final = {"epochs": 5, "optimizer": "adam", "learning_rate": 0.003}
MAX_LOSS: Final = 2.0
"""Points of accuracy that partial work may cost."""


def measure(times: int, seed: int, rounds: int, seconds: float) -> tuple[float, list[dict[str, Any]]]:
    """Run a fleet; return its accuracy in percent, and the large device's rounds. ``seconds`` 0 is whole work."""
    limit = (
        {"training": TRAINING | {"seconds": seconds}} if seconds else {"training": TRAINING, "time_budget_factor": 0.0}
    )
    wanted = LocalRun(
        devices=4, policy=Policy(minimum_cohort=4), rounds={"rounds": rounds} | limit, seed=seed, more_data={0: times}
    )
    with tempfile.TemporaryDirectory(prefix="fleetfed-unequal-") as temporary:
        found, devices = asyncio.run(run(wanted, Path(temporary)))
    counted = {each.round for each in found if each.participants == wanted.devices}
    rows = [row | {"counted": row["round"] in counted} for row in devices[0]]
    return 100 * statistics.mean(each.score or 0.0 for each in found[-3:]), rows


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--times", type=int, nargs="+", default=[10, 60])
    parser.add_argument("--seeds", type=int, nargs="+", default=[11, 12, 13])
    parser.add_argument("--rounds", type=int, default=12)
    options = parser.parse_args()
    print("data  seed | whole work: counted  batches  accuracy | a quarter of the time: counted  batches  accuracy")
    good = True
    for times in options.times:
        for seed in options.seeds:
            whole = measure(times, seed, options.rounds, 0)
            needed = statistics.median(row["work_time"] for row in whole[1] if row["counted"]) / 1000
            partial = measure(times, seed, options.rounds, needed / 4)
            line = f"{times:>3}x {seed:>5}"
            for (accuracy, rows), width in ((whole, 14), (partial, 25)):
                counted, batches = sum(row["counted"] for row in rows), statistics.median(row["steps"] for row in rows)
                line += f" | {counted:>{width - 1}} of {options.rounds} {batches:>8.0f} {accuracy:>7.1f} %"
                good &= counted == options.rounds
            good &= partial[0] >= whole[0] - MAX_LOSS
            print(line, flush=True)
    print(f"always counted, and within {MAX_LOSS:g} points of whole work: {'met' if good else 'MISSED'}")
    return 0 if good else 1


if __name__ == "__main__":
    sys.exit(main())
