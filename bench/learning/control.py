"""FleetFed with default settings beside a float32 FedAvg that shares no code with it.

Both sides run the same local training on the same examples in the same order. So any difference comes from weighting,
clipping and compression. A score is an accuracy in percent or a mean squared error, as the mean over the seeds. The
spread is the range of the control's scores. Bytes are per device and round, without headers.

    python -m bench.learning.control
    python -m bench.learning.control rare_20 regression --seeds 1
"""

from __future__ import annotations

import argparse
import sys
from dataclasses import dataclass
from statistics import fmean
from typing import Any

import numpy as np
from safetensors.numpy import load

from bench.support.fedavg import fedavg
from bench.support.learning_tasks import TASKS, Task
from fleetfed import simulate
from fleetfed.device.training.trainer import Trained, TrainingTask
from fleetfed.models.builder.tensors import build_from_tensors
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
        trained = self.task.fit(task.tensors(), examples, seed=(task.round, self.index))
        return Trained.from_tensors(task, trained, examples=len(examples[0]), training_loss=1.0)


def control(task: Task) -> float:
    """Return the score of float32 FedAvg."""
    return task.score(fedavg(task.first, task.fit, task.devices, task.rounds))


def fleet(task: Task, **settings: Any) -> tuple[float, float, float]:
    """Return FleetFed's score, and the mean bytes of an update and of a patch."""
    file, card = build_from_tensors(task.first, name="control")
    data = {f"d{index}": examples for index, examples in enumerate(task.devices)}
    run = simulate(
        Run(model=file, card=card),
        data,
        task.rounds,
        trainer=lambda name, _: _Device(task, int(name[1:])),
        workers=1,
        progress=False,
        **settings,
    )
    up, down = (fmean(row[name] for row in run.history) / len(data) for name in ("bytes_up", "bytes_down"))
    return task.score(load(run.model)), up, down


def main() -> int:
    """Print a row for each task and mode. Exit with 1 if FleetFed learns less than the control in any."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("tasks", nargs="*", help=f"default: {', '.join(TASKS)}")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--modes", nargs="+", choices=["secure", "plain"], default=["secure", "plain"])
    options = parser.parse_args()
    if unknown := set(options.tasks) - TASKS.keys():
        parser.error(f"there is no task {min(unknown)}")
    columns = ("float32", "spread", "FleetFed", "float32 B", "update B", "patch B")
    print(f"{'task':<13}{'mode':<7}", *(f"{name:>10}" for name in columns))
    missed = False
    for name in options.tasks or TASKS:
        tasks = [TASKS[name](np.random.default_rng(seed)) for seed in options.seeds]
        scores, size = [control(task) for task in tasks], sum(each.nbytes for each in tasks[0].first.values())
        exact, spread = fmean(scores), max(scores) - min(scores)
        allowed = 5.0 if name.startswith("rare") else max(spread, 1.0 if tasks[0].classifies else 0.05 * exact)
        for mode in options.modes:
            score, up, down = np.mean([fleet(task, mode=mode) for task in tasks], axis=0)
            is_worse = (exact - score if tasks[0].classifies else score - exact) > allowed
            figures = f"{exact:10.4g} {spread:10.2g} {score:10.4g} {size:10} {up:10.0f} {down:10.0f}"
            print(f"{name:<13}{mode:<7} {figures}{'  learns less' * bool(is_worse)}", flush=True)
            missed |= bool(is_worse)
    return int(missed)


if __name__ == "__main__":
    sys.exit(main())
