"""What do three default rounds teach a deployed classifier, and what do thirty make it forget?

Five devices train each of seven files with `fleetfed.simulate`. A plain runtime scores the written-back file, and no
release gate protects it. Each figure is a change of accuracy in points.

- all: each device has 20 labels of all classes, in a new condition.
- few: the same with three or four classes. The other classes are scored in the old condition.
- divided: the classes of ``all`` are divided among the devices.
- rare: each device has 50 labels. One class has two of these 250, and is scored alone.
- same: each device has 5 labels in the old condition, so there is nothing to learn.

``one epoch`` is the same file without pacing. ``central`` is Adam on the pooled training
examples, without rehearsal, at the best of three rates on the test examples.

DATA has ``mnist.npz``, ``projects/`` and ``own-files/``. ``--make`` trains four of the originals into FILES, and needs
TensorFlow. FILES also needs two files of ``model/keypoint_classifier/`` in Baron105/Hand-Gestures-on-Raspberry-Pi on
GitHub: ``keypoint_classifier.tflite`` at c027b44 as ``hands.tflite``, and ``keypoint.csv`` at 05d7de7 as ``hands.csv``.

    .venv-tf/bin/python -m bench.learning.few_rounds DATA FILES --make
    python -m bench.learning.few_rounds DATA FILES
    python -m bench.learning.few_rounds DATA FILES --tasks digits --fleets all few --seeds 1

Those four can also take the routes of Keras and PyTorch, in ``.venv-tf`` and ``.venv-torch``:

    .venv-torch/bin/python -m bench.learning.few_rounds DATA FILES --route torch --tasks speech wifi appliances mnist
"""

from __future__ import annotations

import argparse
import sys
import warnings
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
from ai_edge_litert.interpreter import Interpreter

import fleetfed
from bench.support.shifted_tasks import TASKS, Examples, ShiftedTask, make_originals
from bench.support.torch_twin import load_twin
from fleetfed.shared.model.optimizers import Adam
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.model.table import write_weights

DEVICES: Final = 5
LABELS: Final = {"all": 20, "few": 20, "divided": 20, "rare": 50, "same": 5}
ROUNDS: Final = {"all": (3, 30), "few": (3, 30), "divided": (3,), "rare": (30,), "same": (3,)}
TRAINING_SHARE: Final = 0.8
"""A device holds the rest out."""
CENTRAL_RATES: Final = (3e-4, 1e-3, 3e-3)
CENTRAL_STEPS: Final = 250


class Limit(NamedTuple):
    """The least that a line may have, in the mean of the files and on the worst one."""

    mean: float
    worst: float = -100.0


LIMITS: Final = {
    ("all", "own", "default, 3 rounds"): Limit(7),
    ("few", "own", "default, 3 rounds"): Limit(7),
    ("few", "others", "default, 30 rounds"): Limit(-2, -5),
    ("rare", "rare class", "default, 30 rounds"): Limit(0, -12),
    ("same", "own", "default, 3 rounds"): Limit(-0.5),
}


def import_file(task: ShiftedTask) -> fleetfed.Run:
    """Return the original as the route ``tflite`` builds it."""
    return fleetfed.build(task.file, objective="classification")


def build_keras(task: ShiftedTask) -> fleetfed.Run:
    """Return the same weights as a Keras model without an optimizer."""
    import keras

    return fleetfed.build(keras.saving.load_model(task.file.with_suffix(".keras"), compile=False))


def build_torch(task: ShiftedTask) -> fleetfed.Run:
    """Return the same weights as a PyTorch module."""
    return fleetfed.from_torch(load_twin(task.file.with_suffix(".npz")), *task.old.pool)


ROUTES: Final = {"tflite": import_file, "keras": build_keras, "torch": build_torch}


def accuracy(run: fleetfed.Run, test: Examples) -> float:
    """Return the percentage of examples that an application classifies correctly."""
    if run.card.is_imported:
        answers = run_plainly(run.to_tflite(), test.x)
    else:
        answers = Model(run.model, run.card, module=run.module).infer(test.x).argmax(axis=1)
    return 100 * float(np.mean(answers == test.y))


def run_plainly(file: bytes, x: Any) -> Any:
    """Return the classes that a plain runtime gives for real-valued inputs."""
    model = Interpreter(model_content=file, num_threads=1)
    model.allocate_tensors()
    (model_input,), (model_output,) = model.get_input_details(), model.get_output_details()
    scale, zero_point = model_input["quantization"]
    if scale:
        limits = np.iinfo(model_input["dtype"])
        x = np.clip(np.rint(x / scale + zero_point), limits.min, limits.max)
    answers = []
    for example in x.astype(model_input["dtype"]):
        model.set_tensor(model_input["index"], example.reshape(model_input["shape"]))
        model.invoke()
        answers.append(model.get_tensor(model_output["index"]).argmax())
    return np.array(answers)


def devices_of(task: ShiftedTask, fleet: str, seed: int) -> list[Examples]:
    """Return each device's labeled examples."""
    pool = (task.old if fleet == "same" else task.new).pool
    rows = np.random.default_rng(seed).permutation(len(pool.y))
    is_rare = pool.y[rows] == task.few_classes[0]
    rare_rows = rows[is_rare][:2]
    if fleet == "few":
        rows = rows[np.isin(pool.y[rows], task.few_classes)]
    elif fleet == "rare":
        rows = np.concatenate([rare_rows, rows[~is_rare][2:]])
    rows = rows[: DEVICES * min(LABELS[fleet], len(rows) // DEVICES)]
    if fleet == "divided":
        rows = rows[np.argsort(pool.y[rows], kind="stable")]
    return [pool.rows(part) for part in rows.reshape(DEVICES, -1)]


def tests_of(task: ShiftedTask, fleet: str) -> dict[str, Examples]:
    """Return the examples on which a fleet should gain, and those on which it could lose."""
    new, old = task.new.test, task.old.test
    if fleet == "few":
        is_own, is_other = np.isin(new.y, task.few_classes), ~np.isin(old.y, task.few_classes)
        return {"own": new.rows(is_own), "others": old.rows(is_other)}
    if fleet == "rare":
        return {"own": new, "rare class": new.rows(new.y == task.few_classes[0])}
    return {"own": old} if fleet == "same" else {"own": new, "old condition": old}


def train_centrally(start: fleetfed.Run, devices: list[Examples], rate: float) -> fleetfed.Run:
    """Return the model after training on as many pooled examples as the devices train on."""
    x, y = map(
        np.concatenate, zip(*(part.rows(slice(round(TRAINING_SHARE * len(part.y)))) for part in devices), strict=True)
    )
    rng = np.random.default_rng(0)
    with Model(start.model, start.card, module=start.module) as model:
        for step in range(CENTRAL_STEPS):
            rows = rng.choice(len(y), start.card.batch, replace=False)
            optimizer = Adam(lr=rate * (1 - step / CENTRAL_STEPS))
            model.train_epoch(x.reshape(-1, *start.card.input_shape), y, optimizer=optimizer, order=rows)
        file = bytearray(start.model)
        write_weights(file, start.card.table, model.get_weights())
    return replace(start, model=bytes(file))


def train(
    start: fleetfed.Run, task: ShiftedTask, fleet: str, seed: int, options: argparse.Namespace
) -> dict[str, fleetfed.Run]:
    """Return the result of each method."""
    devices = devices_of(task, fleet, seed)

    def simulate(model: fleetfed.Run, rounds: int) -> fleetfed.Run:
        data = list(map(tuple, devices))
        return fleetfed.simulate(model, data, rounds, seed=seed, workers=1, progress=False, allow_low_score=True)

    runs = {f"default, {rounds} rounds": simulate(start, rounds) for rounds in options.rounds or ROUNDS[fleet]}
    if not options.no_baselines:
        unpaced = replace(start, card=replace(start.card, follows_recipe=False))
        runs["one epoch, 30 rounds"] = simulate(unpaced, 30)
        central = (train_centrally(start, devices, rate) for rate in CENTRAL_RATES)
        runs["central"] = max(central, key=lambda run: accuracy(run, tests_of(task, fleet)["own"]))
    return runs


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("files", type=Path)
    parser.add_argument("--make", action="store_true", help="only train the originals")
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--fleets", nargs="+", choices=LABELS, default=list(LABELS))
    parser.add_argument("--seeds", nargs="+", type=int, default=[3, 4])
    parser.add_argument("--rounds", nargs="+", type=int, help="instead of those of each fleet")
    parser.add_argument("--route", choices=ROUTES, default="tflite")
    parser.add_argument("--no-baselines", action="store_true")
    options = parser.parse_args()
    if options.make:
        make_originals(options.data, options.files)
        return
    warnings.filterwarnings(
        "ignore", "the data lacks|.* was imported|the model does not beat|the last version is worse"
    )
    tasks = [TASKS[name](options.data, options.files) for name in options.tasks]
    starts = list(map(ROUTES[options.route], tasks))
    print(f"{'':<44}{''.join(f'{name:>11}' for name in (*options.tasks, 'mean'))}")
    missed = []
    for fleet in options.fleets:
        changes: dict[tuple[str, str], Any] = {}
        for column, (task, start) in enumerate(zip(tasks, starts, strict=True)):
            for seed in options.seeds:
                runs = train(start, task, fleet, seed, options)
                for scored, test in tests_of(task, fleet).items():
                    original = accuracy(start, test)
                    for method, run in runs.items():
                        line = changes.setdefault((scored, method), np.zeros(len(tasks)))
                        line[column] += (accuracy(run, test) - original) / len(options.seeds)
        for (scored, method), line in changes.items():
            label = f"{fleet}, {scored}: {method}"
            print(f"{label:<44}{''.join(f'{change:+11.1f}' for change in (*line, line.mean()))}", flush=True)
            limit = LIMITS.get((fleet, scored, method))
            if limit and len(tasks) == len(TASKS) and (line.mean() < limit.mean or line.min() < limit.worst):
                missed.append(label)
    if missed:
        sys.exit(f"These lines miss a limit: {'; '.join(missed)}")


if __name__ == "__main__":
    main()
