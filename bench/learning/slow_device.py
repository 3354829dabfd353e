"""Whether a slow device counts, and what it costs the others: real processes, one of them ten times slower.

Eight devices train the digits model; each batch takes 40 ms, and 400 ms on the slow one, so that the whole work takes 2
and 20 seconds. Rounds wait for all devices, or give them a training time, also with a cohort that needs
every device. The limit of a round is 1.2 times the training time, as the gateway keeps it, plus what a round takes
besides training (the column "overhead").

    python -m bench.learning.slow_device --rounds 20
"""

from __future__ import annotations

import argparse
import asyncio
import os
import statistics
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from bench import ROOT
from bench.support.local_run import LocalRun, run
from fleetfed.sdk.local.report import RoundSummary
from fleetfed.shared.wire.messages import STRAGGLER_WAIT_TO_TRAIN_TIME_RATIO

DEVICES: Final = 8
SLOW: Final = 0
"""Index of the slow device."""
SECONDS_PER_BATCH: Final = 0.04


@dataclass(frozen=True)
class Arm:
    """One way to run rounds.

    Attributes:
        seconds: training time; 0 waits for every device.
        rounds: further settings of rounds.
    """

    name: str
    seconds: float
    rounds: dict[str, Any]


def arms(seconds: float) -> list[Arm]:
    """Return the arms to compare."""
    everybody = {"minimum_cohort": DEVICES}
    return [
        Arm("wait for every device", 0, {"quorum_fraction": 1.0, "time_budget_factor": 0.0}),
        Arm(f"{seconds:g} s of training", seconds, {}),
        Arm(f"{seconds:g} s of training, cohort {DEVICES}", seconds, everybody),
    ]


async def measure(arm: Arm, rounds: int, directory: Path) -> tuple[list[RoundSummary], list[dict[str, Any]]]:
    """Run a fleet; return its rounds, and those of the slow device as its status has them."""
    training = {"epochs": 5, "optimizer": "adam", "learning_rate": 0.003, "seconds": arm.seconds}
    wanted = LocalRun(
        devices=DEVICES,
        rounds={"rounds": rounds, "training": training} | arm.rounds,
        device={"trainer": "bench.support.slow_trainer:factory"},
        labels={SLOW: {"class": "slow"}},
    )
    found, devices = await run(wanted, directory)
    return found, devices[SLOW]


def show(arm: Arm, rounds: list[RoundSummary], slow: list[dict[str, Any]]) -> bool:
    """Print one line of the table; return whether the arm kept its limits."""
    counted = sum(row["outcome"] == "accepted" for row in slow)
    batches = statistics.median(row["steps"] for row in slow)
    trained = {row["round"]: (row["train_ended"] - row["train_started"]) / 1000 for row in slow}
    overhead = statistics.median(each.seconds - trained.get(each.round, 0) for each in rounds)
    longest = max(each.seconds for each in rounds)
    limit = STRAGGLER_WAIT_TO_TRAIN_TIME_RATIO * arm.seconds + overhead
    score = rounds[-1].score or 0.0
    print(
        f"{arm.name:<40} {counted:>4} of {len(rounds):<3} {batches:>7.0f} "
        f"{statistics.median(each.seconds for each in rounds):>8.1f} s {longest:>8.1f} s "
        f"{f'{limit:.1f} s' if arm.seconds else '-':>8} {overhead:>8.2f} s {score:>8.1%}"
    )
    return not arm.seconds or (counted >= 0.95 * len(rounds) and longest <= limit)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--seconds", type=float, default=3.0, help="training time of a round")
    options = parser.parse_args()
    os.environ |= {"PYTHONPATH": str(ROOT), "SECONDS_PER_BATCH": str(SECONDS_PER_BATCH)}
    print(
        f"{'':<40} {'slow counts':>11} {'batches':>7} {'median':>10} {'longest':>10} {'limit':>8} {'overhead':>10}"
        " accuracy"
    )
    good = True
    for arm in arms(options.seconds):
        # Waiting for the slow device takes long, and every round is like the first.
        rounds = options.rounds if arm.seconds else min(options.rounds, 3)
        with tempfile.TemporaryDirectory(prefix="fleetfed-slow-") as temporary:
            good &= show(arm, *asyncio.run(measure(arm, rounds, Path(temporary))))
    print(
        f"slow device counts in 19 of 20 rounds, and no round is longer than its limit: {'met' if good else 'MISSED'}"
    )
    return 0 if good else 1


if __name__ == "__main__":
    sys.exit(main())
