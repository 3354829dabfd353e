"""How many rounds does the default save, compared with plain FedAvg, and what does it cost in bytes?

The default is Nesterov's momentum at the server, with a cooldown. Plain FedAvg has neither. A row that starts from
trained weights names ``server="nesterov"``, because that is the default of such a model only if it rehearses. The
column *cooled* is FedAvg with the cooldown, which such a model gets otherwise.

FedAvg continues until it first reaches the default's score, but for at most four times the rounds. *Needs* is that
number of rounds, divided by the default's. Bytes are the updates and patches until then, of a device that takes part in
every round. Scores are means over the seeds. *Needs* and the bytes are medians.

- The tasks of `bench.learning.control`. A task with a rare class runs a quarter longer than it does there, because
  that benchmark stops while the recall rises fastest.
- `tight_budget`: the task `wide_lanes` without its absent devices, and with updates of at most 2,000 bytes.
- `shards`, `digits`: 20 devices have about two of scikit-learn's digits each, or all ten. 30 % take part in a round.
- `wearers`: 14 activities from a wrist's accelerometer, with one volunteer on each device.
- `heartbeats`, `dp`: 50 devices learn heartbeats from scratch, scored by F1. In `dp`, they have an epsilon of 8. The
  default is then FedAvg, the budget allows no further rounds, and the seed does not fix the noise.
- `yolo`: the row ``yolo/cones`` of `bench.learning.deployed`, scored by AP50. FedAvg is scored every fifth round.

Scores are in percent, except for the regressions' mean squared errors. The script marks the rows that lose over 1.5
points to FedAvg, or 3 % in error. The slowest rows use only the first seed. DIRECTORY is needed for the last four rows.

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
from statistics import fmean, median
from typing import Any, Final

import numpy as np
from safetensors.numpy import load
from sklearn.datasets import load_digits

import fleetfed
from bench.learning import control, deployed
from bench.security import fleet_size
from bench.support.heartbeats import Heartbeats, untrained_model
from bench.support.learning_tasks import TASKS
from fleetfed.sdk.simulation.papers.datasets import hmp

MAX_LOSS_POINTS: Final = 1.5
MAX_ERROR_GROWTH_FACTOR: Final = 1.03
MAX_ROUNDS_FACTOR: Final = 4
ONE_SEED_ROWS: Final = ("rare_200", "dp", "yolo")
REAL_DATA_ROWS: Final = ("shards", "digits", "wearers", "heartbeats", "yolo")
"""The rows with real data and momentum."""
_QUIET: Final[dict[str, Any]] = {"workers": 1, "progress": False}


@dataclass(frozen=True, kw_only=True)
class Job:
    """One seed of a row.

    Attributes:
        train: Takes a run to continue or None, a number of rounds, and settings as keyword arguments.
        devices: The size of the fleet.
        is_trained: Whether the first model is trained.
        stride: The number of FedAvg's rounds between two scores.
        can_continue: Whether FedAvg can take more rounds than the default.
    """

    rounds: int
    train: Callable[..., fleetfed.Run]
    score: Callable[[fleetfed.Run], float]
    devices: int
    is_error: bool = False
    is_trained: bool = False
    stride: int = 1
    can_continue: bool = True

    def reaches(self, score: float, goal: float) -> bool:
        return score <= goal if self.is_error else score >= goal

    def kilobytes(self, run: fleetfed.Run) -> float:
        rows = (row for row in run.history if row["version"])
        return float(
            sum(row["bytes_up"] / row["contributors"] + row["bytes_down"] / self.devices for row in rows) / 1e3
        )


@dataclass(frozen=True, kw_only=True)
class Result:
    """The columns of one seed. ``needs`` is infinite if FedAvg has not reached the default's score."""

    fedavg: float
    cooled: float
    default: float
    needs: float
    fedavg_kilobytes: float
    default_kilobytes: float


def _trainer(model: Any, devices: Any, **fixed: Any) -> Callable[..., fleetfed.Run]:
    def train(run: fleetfed.Run | None, rounds: int, **settings: Any) -> fleetfed.Run:
        return fleetfed.simulate(run or model, devices, rounds, **_QUIET, **fixed, **settings)

    return train


def control_task(directory: Path, seed: int, *, name: str) -> Job:
    task = TASKS[name](np.random.default_rng(seed))
    if task.goal < np.inf:
        _, until_goal = control.control(task)
        task = replace(task, rounds=math.ceil(1.25 * until_goal.rounds))
    return Job(
        rounds=task.rounds,
        train=lambda run, rounds, **settings: control.fleet(replace(task, rounds=rounds), run, **settings)[1],
        score=lambda run: task.score(load(run.model)),
        devices=len(task.devices) + task.absent,
        is_error=not task.classifies,
        is_trained=task.is_trained,
    )


def tight_budget(directory: Path, seed: int) -> Job:
    task = replace(TASKS["wide_lanes"](np.random.default_rng(seed)), absent=0)

    def train(run: fleetfed.Run | None, rounds: int, **settings: Any) -> fleetfed.Run:
        return control.fleet(replace(task, rounds=rounds), run, update_bytes=2000, **settings)[1]

    return Job(
        rounds=task.rounds, train=train, score=lambda run: task.score(load(run.model)), devices=len(task.devices)
    )


def digits(directory: Path, seed: int, *, by: str) -> Job:
    x, y = load_digits(return_X_y=True)
    x = (x / 16).astype(np.float32)
    devices = fleetfed.partition(x[:1400], y[:1400], devices=20, by=by, seed=seed)
    return Job(
        rounds=20,
        train=_trainer("digits", devices, fraction=0.3, epochs=5, seed=seed),
        score=lambda run: 100 * run.evaluate(x[1400:], y[1400:])["accuracy"],
        devices=len(devices),
    )


def wearers(directory: Path, seed: int) -> Job:
    data = hmp(directory / "hmp.npz", seed)
    return Job(
        rounds=30,
        train=_trainer("wrist", data.devices, seed=seed),
        score=lambda run: 100 * run.evaluate(*data.test)["accuracy"],
        devices=len(data.devices),
    )


def heartbeats(directory: Path, seed: int, *, is_private: bool) -> Job:
    beats = Heartbeats(directory / "beats.npz")
    rounds = fleet_size.ROUNDS
    settings = {"privacy": {"epsilon": 8, "participations": rounds, "clip": fleet_size.CLIP}} if is_private else {}
    devices = beats.devices(50, seed)
    return Job(
        rounds=rounds,
        train=_trainer(untrained_model(seed), devices, seed=seed, **settings),
        score=beats.model_f1,
        devices=len(devices),
        stride=rounds if is_private else 1,
        can_continue=not is_private,
    )


def yolo(directory: Path, seed: int, *, scratch: Path) -> Job:
    job = deployed.ROWS["yolo/cones"](directory, Path(tempfile.mkdtemp(dir=scratch)))
    return Job(
        rounds=job.rounds,
        train=_trainer(fleetfed.build(job.file, **job.options), job.fleet, seed=seed),
        score=lambda run: 100 * job.judge(run.to_tflite()).ap50,
        devices=5,
        is_trained=True,
        # Each call computes the frozen base's features again.
        stride=5,
    )


def measure(job: Job) -> Result:
    """Run the default, and then plain FedAvg until it has had as many rounds and has reached the same score."""
    default = job.train(None, job.rounds, server="nesterov" if job.is_trained else None)
    goal = job.score(default)
    max_rounds = MAX_ROUNDS_FACTOR * job.rounds if job.can_continue else job.rounds
    run = reached = None
    scores = {}
    for rounds in range(job.stride, max_rounds + 1, job.stride):
        run = job.train(run, job.stride, server="fedavg", cooldown=0)
        scores[rounds] = job.score(run)
        if reached is None and job.reaches(scores[rounds], goal):
            reached = run
        if reached is not None and rounds >= job.rounds:
            break
    assert run is not None
    return Result(
        fedavg=scores[job.rounds],
        cooled=job.score(job.train(None, job.rounds, server="fedavg")),
        default=goal,
        needs=min((rounds for rounds in scores if job.reaches(scores[rounds], goal)), default=math.inf) / job.rounds,
        fedavg_kilobytes=job.kilobytes(reached or run),
        default_kilobytes=job.kilobytes(default),
    )


def show(name: str, jobs: list[Job]) -> float:
    """Print a row, and return how many times the default's rounds FedAvg needs."""
    results = [measure(job) for job in jobs]
    fedavg = fmean(result.fedavg for result in results)
    cooled = fmean(result.cooled for result in results)
    default = fmean(result.default for result in results)
    needs = median(result.needs for result in results)
    loses = default > MAX_ERROR_GROWTH_FACTOR * fedavg if jobs[0].is_error else default < fedavg - MAX_LOSS_POINTS
    print(
        f"{name:<13}{fmean(job.rounds for job in jobs):7.0f}{fedavg:11.4g}{cooled:11.4g}{default:11.4g}",
        f"{needs:7.2f}" if needs < math.inf else "  never",
        f"{median(result.fedavg_kilobytes for result in results):10.0f}",
        f"{median(result.default_kilobytes for result in results):11.0f}",
        " LOSES" * loses,
        flush=True,
    )
    return needs


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--rows", nargs="+", default=["*"], help="patterns that select rows by name")
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    options = parser.parse_args()
    warnings.simplefilter("ignore")
    with tempfile.TemporaryDirectory(prefix="fleetfed-cooldown-") as scratch:
        rows: dict[str, Callable[[Path, int], Job]] = {
            **{name: partial(control_task, name=name) for name in TASKS},
            "tight_budget": tight_budget,
            "shards": partial(digits, by="shards"),
            "digits": partial(digits, by="iid"),
            "wearers": wearers,
            "heartbeats": partial(heartbeats, is_private=False),
            "dp": partial(heartbeats, is_private=True),
            "yolo": partial(yolo, scratch=Path(scratch)),
        }
        names = [name for name in rows if any(fnmatch(name, pattern) for pattern in options.rows)]
        if not names:
            parser.error(f"--rows matches none of {', '.join(rows)}")
        print(f"{'':<13} rounds     FedAvg     cooled    default   needs  FedAvg kB  default kB")
        needs = {}
        for name in names:
            seeds = options.seeds[:1] if name in ONE_SEED_ROWS else options.seeds
            needs[name] = show(name, [rows[name](options.directory, seed) for seed in seeds])
    for title, group in (("the control tasks", TASKS), ("real data", REAL_DATA_ROWS)):
        if needs.keys() >= set(group):
            print(f"On {title}, FedAvg needs a median of {median(needs[name] for name in group):.2f} times the rounds.")


if __name__ == "__main__":
    main()
