"""What does the cooldown gain where devices differ, and what does it cost elsewhere?

Each row runs `simulate` twice per seed, with ``cooldown=0`` and with the default, and scores the last version.

- `shards`: 20 devices have about two of scikit-learn's digits each, and 30 % of them take part in a round.
- The tasks of `bench.learning.control`. A task with a rare class runs a quarter longer than it does there, because
  that benchmark stops while the recall rises fastest.
- `dp`: 50 devices learn heartbeats from scratch with an epsilon of 8, scored by F1. The seed does not fix the noise.
- `yolo`: the row ``yolo/cones`` of `bench.learning.deployed`, scored by AP50.

Scores are in percent, except for the regressions' mean squared errors. The cooldown may cost 1.5 points, or 3 % of an
error. The script marks the rows that lose more. DIRECTORY is needed only for `dp` and `yolo`.

    python -m bench.learning.cooldown DIRECTORY
    python -m bench.learning.cooldown DIRECTORY --rows shards 'rare_*' --seeds 1
"""

from __future__ import annotations

import argparse
import math
import tempfile
import warnings
from collections.abc import Callable
from dataclasses import dataclass, replace
from fnmatch import fnmatch
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any, Final

import numpy as np
from sklearn.datasets import load_digits

import fleetfed
from bench.learning import control, deployed
from bench.security import fleet_size
from bench.support.heartbeats import Heartbeats, untrained_model
from bench.support.learning_tasks import TASKS

MAX_LOSS_POINTS: Final = 1.5
MAX_ERROR_GROWTH_FACTOR: Final = 1.03
_QUIET: Final[dict[str, Any]] = {"workers": 1, "progress": False}


@dataclass(frozen=True)
class Job:
    """One seed of a row. ``score`` trains with the settings that it is given as keyword arguments."""

    rounds: int
    score: Callable[..., float]
    is_error: bool = False


def shards(directory: Path, seed: int) -> Job:
    x, y = load_digits(return_X_y=True)
    x = (x / 16).astype(np.float32)
    devices = fleetfed.partition(x[:1400], y[:1400], devices=20, by="shards", seed=seed)

    def score(**settings: Any) -> float:
        run = fleetfed.simulate("digits", devices, 20, fraction=0.3, epochs=5, seed=seed, **_QUIET, **settings)
        return 100 * run.evaluate(x[1400:], y[1400:])["accuracy"]

    return Job(20, score)


def control_task(name: str, directory: Path, seed: int) -> Job:
    task = TASKS[name](np.random.default_rng(seed))
    if task.goal < np.inf:
        _, until_goal = control.control(task)
        task = replace(task, rounds=math.ceil(1.25 * until_goal.rounds))
    return Job(task.rounds, lambda **settings: control.fleet(task, **settings)[0], is_error=not task.classifies)


def dp(directory: Path, seed: int) -> Job:
    beats = Heartbeats(directory / "beats.npz")
    rounds = fleet_size.ROUNDS
    privacy = {"epsilon": 8, "participations": rounds, "clip": fleet_size.CLIP}

    def score(**settings: Any) -> float:
        devices = beats.devices(50, seed)
        run = fleetfed.simulate(
            untrained_model(seed), devices, rounds, privacy=privacy, seed=seed, **_QUIET, **settings
        )
        return beats.model_f1(run)

    return Job(rounds, score)


def yolo(directory: Path, seed: int, *, scratch: Path) -> Job:
    job = deployed.ROWS["yolo/cones"](directory, Path(tempfile.mkdtemp(dir=scratch)))
    start = fleetfed.build(job.file, **job.options)

    def score(**settings: Any) -> float:
        run = fleetfed.simulate(start, job.fleet, job.rounds, seed=seed, **_QUIET, **settings)
        return 100 * job.judge(run.to_tflite()).ap50

    return Job(job.rounds, score)


def show(name: str, jobs: list[Job]) -> None:
    """Run each job without and with the cooldown, and print the means and each seed's change."""
    pairs = [(job.score(cooldown=0), job.score()) for job in jobs]
    plain, cooled = map(fmean, zip(*pairs, strict=True))
    loses = cooled > MAX_ERROR_GROWTH_FACTOR * plain if jobs[0].is_error else cooled < plain - MAX_LOSS_POINTS
    print(
        f"{name:<13}{fmean(job.rounds for job in jobs):7.0f}{plain:12.4g}{cooled:12.4g} ",
        *(f"{after - before:+.2g}" for before, after in pairs),
        "LOSES" * loses,
        flush=True,
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--rows", nargs="+", default=["*"], help="patterns that select rows by name")
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    options = parser.parse_args()
    warnings.simplefilter("ignore")
    with tempfile.TemporaryDirectory(prefix="fleetfed-cooldown-") as scratch:
        rows: dict[str, Callable[[Path, int], Job]] = {
            "shards": shards,
            **{name: partial(control_task, name) for name in TASKS},
            "dp": dp,
            "yolo": partial(yolo, scratch=Path(scratch)),
        }
        names = [name for name in rows if any(fnmatch(name, pattern) for pattern in options.rows)]
        if not names:
            parser.error(f"--rows matches none of {', '.join(rows)}")
        print(f"{'':<13} rounds  cooldown=0     default  change by seed")
        for name in names:
            show(name, [rows[name](options.directory, seed) for seed in options.seeds])


if __name__ == "__main__":
    main()
