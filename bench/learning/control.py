"""FleetFed's compression, compared with a float32 FedAvg that shares no code with it.

Both sides run the same local training on the same examples in the same order. So any difference comes from weighting,
clipping and compression. FleetFed runs plain FedAvg here, with ``server="fedavg"`` and ``cooldown=0``.
`bench.learning.cooldown` measures the default. A score is an accuracy in percent or a mean squared error, as the mean
over the seeds. The spread is the range of the control's scores. Bytes are per device and round, without headers. A task
with a rare class ends in the round in which the control's recall exceeds 50 %. There the recall rises fastest, so a
delay shows.

    python -m bench.learning.control
    python -m bench.learning.control rare_20 regression --seeds 1
"""

from __future__ import annotations

import argparse
import sys
import warnings
from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import fmean
from typing import Any

import numpy as np
from safetensors.numpy import load

from bench.support.fedavg import fedavg
from bench.support.learning_tasks import TASKS, Task
from fleetfed import simulate
from fleetfed.device.training.trainer import Trained, TrainingTask
from fleetfed.models.pytorch.tensors import build_from_tensors
from fleetfed.sdk.run import Run
from fleetfed.shared.model.card import ModelCard


@dataclass(frozen=True)
class _Device:
    """A custom trainer that runs the control's local training."""

    task: Task
    index: int

    def prepare(self, card: ModelCard) -> str:
        return ""

    def train(self, task: TrainingTask) -> Trained:
        examples = self.task.devices[self.index]
        trained = self.task.fit(
            task.tensors(), examples, seed=(task.round, self.index), live=task.training.live_statistics
        )
        return Trained.from_tensors(task, trained, examples=len(examples[0]), training_loss=1.0)


def control(task: Task) -> tuple[float, Task]:
    """Return the score of float32 FedAvg, and the task with the number of rounds that it took."""
    weights = task.first
    for number in range(1, task.rounds + 1):
        present = {index: each for index, each in enumerate(task.devices) if task.is_present(index, number)}
        weights = fedavg(weights, task.fit, present, number)
        if task.goal < np.inf and task.score(weights) > task.goal:
            break
    return task.score(weights), replace(task, rounds=number)


def fleet(task: Task, start: Run | None = None, **settings: Any) -> tuple[float, Run]:
    """Return FleetFed's score, and its run. It continues ``start``, if there is one."""

    def pace(name: str, number: int) -> float | None:
        index = int(name[1:])
        return 0.0 if index < len(task.devices) and task.is_present(index, number) else None

    file, card = build_from_tensors(task.first, name="control", classes=task.classes)
    data = {f"d{index}": each for index, each in enumerate(task.devices + task.devices[:1] * task.absent)}
    run = simulate(
        start or Run(model=file, card=card),
        data,
        task.rounds,
        trainer=lambda name, _: _Device(task, int(name[1:])),
        pace=pace,
        workers=1,
        progress=False,
        **settings,
    )
    return task.score(load(run.model)), run


def learns_less(task: Task, score: float, controls: Sequence[float]) -> bool:
    """Return whether a score misses the control's by more than 1 point, 5 % of the error, and the control's spread.

    The recall of a rare class may be 5 points lower.
    """
    exact, spread = fmean(controls), max(controls) - min(controls)
    allowed = 5.0 if task.goal < np.inf else max(spread, 1.0 if task.classifies else 0.05 * exact)
    return not (exact - score if task.classifies else score - exact) <= allowed


def main() -> int:
    """Print a row for each task and mode. Exit with 1 if FleetFed learns less than the control in any."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("tasks", nargs="*", help=f"default: {', '.join(TASKS)}")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--modes", nargs="+", choices=["secure", "plain"], default=["secure", "plain"])
    options = parser.parse_args()
    if unknown := set(options.tasks) - TASKS.keys():
        parser.error(f"there is no task {min(unknown)}")
    warnings.filterwarnings("ignore", "round ")
    columns = ("rounds", "float32", "spread", "FleetFed", "float32 B", "update B", "patch B")
    print(f"{'task':<13}{'mode':<7}", *(f"{name:>10}" for name in columns), " limits")
    missed = False
    for name in options.tasks or TASKS:
        exact, tasks = zip(*(control(TASKS[name](np.random.default_rng(seed))) for seed in options.seeds), strict=True)
        for mode in options.modes:
            scores, runs = zip(*(fleet(task, mode=mode, server="fedavg", cooldown=0) for task in tasks), strict=True)
            rows, is_worse = [row for run in runs for row in run.history], learns_less(tasks[0], fmean(scores), exact)
            up = fmean(row["bytes_up"] / row["contributors"] for row in rows)
            down = fmean(row["bytes_down"] for row in rows) / (len(tasks[0].devices) + tasks[0].absent)
            print(
                f"{name:<13}{mode:<7} {len(rows) // len(runs):10}",
                f"{fmean(exact):10.4g} {np.ptp(exact):10.2g} {fmean(scores):10.4g}",
                f"{4 * runs[0].card.parameters:10} {up:10.0f} {down:10.0f} ",
                *sorted({limit for row in rows for limit in row["limits"]}),
                "LEARNS LESS" * is_worse,
                flush=True,
            )
            missed |= is_worse
    return int(missed)


if __name__ == "__main__":
    sys.exit(main())
