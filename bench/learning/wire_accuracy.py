"""The size of masked updates and patches, and what they cost in accuracy.

These tasks train TFLite models on real data. The control is the float32 FedAvg of `Run.compare`, which has no clips or
weight cap. All arms start from the same model. The arm `default` sets only the task's own optimizer and share of
devices. The others use plain FedAvg without a holdout or a cooldown, so they differ from the control only in
compression. Sizes are those of the largest round and exclude headers and signatures. The score is the mean over the
last rounds, which are a second run.

    python -m bench.learning.wire_accuracy cnn --data mnist.npz            # 12 minutes per arm and seed on one core
    python -m bench.learning.wire_accuracy wearables --data hmp.npz
    python -m bench.learning.wire_accuracy lstm --data hmp.npz             # lstm and regression need TensorFlow
    python -m bench.learning.wire_accuracy shards --budgets 2000 4000      # also with these values of update_bytes
"""

from __future__ import annotations

import argparse
import tempfile
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

import numpy as np

from fleetfed import partition, simulate
from fleetfed.sdk.comparison.baselines import fedavg
from fleetfed.sdk.comparison.devices import Devices
from fleetfed.sdk.data import datasets
from fleetfed.sdk.run import Run
from fleetfed.sdk.simulation.papers.datasets import FleetExamples, hmp, mnist
from fleetfed.sdk.simulation.papers.tables import WEARABLES

ADAM: Final = {"optimizer": "adam", "learning_rate": 0.001}
AS_CONTROL: Final = {"server": "fedavg", "holdout": 0, "cooldown": 0}


@dataclass(frozen=True)
class Task:
    """A model, its data, and the settings of the rounds before and during the scored ones."""

    model: Any
    data: FleetExamples
    settings: dict[str, Any]
    rounds: int
    scored: int = 10
    later: dict[str, Any] = field(default_factory=dict)


def cnn(path: Path, seed: int) -> Task:
    """FedKeeper's CNN on MNIST: 100 devices with two label shards each, of which a round selects about 20."""
    return Task("fedkeeper_cnn", mnist(path, seed, devices=100, by="shards"), ADAM | {"fraction": 0.2}, 50)


def wearables(path: Path, seed: int) -> Task:
    """The settings of ``fleetfed bench wearables`` without its server optimizer: one volunteer on each device."""
    table = WEARABLES.tables["baselines"]
    settings, later = dict(table.settings), dict(table.later_settings or {})
    del settings["server"]
    rounds, scored = settings.pop("rounds"), later.pop("rounds")
    return Task(table.model, hmp(path, seed), settings, rounds + scored, scored, later)


def lstm(path: Path, seed: int) -> Task:
    """An LSTM with 69,390 parameters that recognizes activities from every eighth sample of the wearables' windows."""
    layers = _keras(seed).layers
    model = _keras(seed).Sequential([layers.Input((16, 3)), layers.LSTM(128), layers.Dense(14, "softmax")])
    return Task(model, _changed(hmp(path, seed), lambda x, y: (x[:, ::8], y)), ADAM | {"learning_rate": 0.003}, 40)


def regression(path: Path, seed: int) -> Task:
    """A dense net with 90,627 parameters that forecasts a wrist's mean acceleration during the next second."""
    layers = _keras(seed).layers
    hidden = [layers.Flatten(), layers.Dense(256, "relu"), layers.Dense(64, "relu")]
    model = _keras(seed).Sequential([layers.Input((96, 3)), *hidden, layers.Dense(3)])
    model.compile(loss="mse")
    return Task(model, _changed(hmp(path, seed), lambda x, _: (x[:, :96], x[:, 96:].mean(axis=1))), ADAM, 40)


def shards(path: Path, seed: int) -> Task:
    """The demo's model on 50 devices with two label shards each. Early non-IID training is sensitive to noise."""
    digits = datasets.digits()
    devices = partition(digits.x[:1400], digits.y[:1400], devices=50, by="shards")
    settings = ADAM | {"learning_rate": 0.003, "epochs": 5}
    return Task("digits", FleetExamples(devices, (digits.x[1400:], digits.y[1400:])), settings, 15, 5)


TASKS: Final = {task.__name__: task for task in (cnn, wearables, lstm, regression, shards)}


def _keras(seed: int) -> Any:
    import keras

    keras.utils.set_random_seed(seed)
    return keras


def _changed(data: FleetExamples, change: Callable[[Any, Any], tuple[Any, Any]]) -> FleetExamples:
    return FleetExamples({name: change(*each) for name, each in data.devices.items()}, change(*data.test))


def train(task: Task, seed: int, arm: dict[str, Any]) -> tuple[Run, Run]:
    """Return the run before the scored rounds, and after them."""
    settings = {"seed": seed, "workers": 1, "progress": False, **task.settings, **arm}
    first = simulate(task.model, task.data.devices, task.rounds - task.scored, **settings)
    return first, simulate(first, task.data.devices, task.scored, validation=task.data.test, **settings | task.later)


def measure(task: Task, run: Run) -> tuple[float, float, float]:
    """Return the update's and the patch's size in kB, and the score."""
    made = [row for row in run.history if row["contributors"]]
    return (
        max(row["bytes_up"] / row["contributors"] for row in made) / 1000,
        max(row["bytes_down"] for row in made) / len(task.data.devices) / 1000,
        float(np.mean([row[run.card.metric] for row in made[-task.scored :]])),
    )


def control(task: Task, first: Run, last: Run) -> tuple[float, float, float]:
    """Return the same figures for float32 FedAvg with the participants of these runs."""
    assert first.experiment is not None
    rounds = [
        each.round_of(row, run.history)
        for run in (first, last)
        if (each := run.experiment)
        for row in each.rows(run.history)
    ]
    with tempfile.TemporaryDirectory() as directory:
        versions = [weights for weights, _ in fedavg(Devices(first.experiment, Path(directory)), rounds)]
    files = map(first.experiment.initial.file_with, versions[-task.scored :])
    scores = [replace(first, model=file).evaluate(*task.data.test)[first.card.metric] for file in files]
    return versions[0].nbytes / 1000, versions[0].nbytes / 1000, float(np.mean(scores))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("task", choices=TASKS)
    parser.add_argument("--data", type=Path, default=Path("mnist.npz"), help="mnist.npz or hmp.npz")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--budgets", type=int, nargs="+", default=[], help="further values of update_bytes")
    parser.add_argument("--default-only", action="store_true", help="run only the arm with default settings")
    options = parser.parse_args()
    arms: dict[str, dict[str, Any]] = {"default": {}}
    if not options.default_only:
        arms["fedavg"] = AS_CONTROL
        arms |= {f"{budget} bytes": AS_CONTROL | {"update_bytes": budget} for budget in options.budgets}
    print(f"{'':<14}{'seed':>5}{'update kB':>11}{'patch kB':>11}{'score':>9}")
    found: defaultdict[str, list[tuple[float, ...]]] = defaultdict(list)

    def show(name: str, seed: object, up: float, down: float, score: float) -> None:
        print(f"{name:<14}{seed:>5}{up:>11.1f}{down:>11.1f}{score:>9.4f}", flush=True)

    for seed in options.seeds:
        task = TASKS[options.task](options.data, seed)
        for name, arm in arms.items():
            first, last = train(task, seed, arm)
            found[name].append(measure(task, last))
            show(name, seed, *found[name][-1])
        if not options.default_only:
            # The control takes its server optimizer from the last arm, which is plain FedAvg.
            found["float32"].append(control(task, first, last))
            show("float32", seed, *found["float32"][-1])
    for name, rows in found.items():
        up, down, scores = zip(*rows, strict=True)
        show(name, "all", max(up), max(down), float(np.mean(scores)))


if __name__ == "__main__":
    main()
