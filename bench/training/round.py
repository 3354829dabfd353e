"""The CPU time of a round, beside its own steps and beside a plain FedAvg loop in PyTorch.

DATA is as for `step.py`, and also has ``cifar10-sample.npz``, ``cameras/cones.zip`` and
``deployed/mobilenet_v1_0.25_128_quant.tflite``. The first run has `make` install PyTorch.

- *simulate*: a later round of five devices with 20 examples each, over the PyTorch loop with the same layers and steps.
  That loop has no blends, compression or checks.
- *device*: a later round in a real training process, over the runtime's bare steps. A *release* round adds the
  comparison, the release check and the write-back.
- *files*: a later round of `simulate` on 60 JPEG files a device, over the same pictures as arrays. One layer learns.
- *evaluate*: `Run.evaluate` on 500 pictures, over LiteRT on the float32 original.

Each side has one thread, and the sides take turns. More steps hide a round's other work, so the first two parts are
also measured with ``epochs = 1``. Exit status 1: a limit is missed with default settings.

    python -m bench.training.round DATA
    python -m bench.training.round DATA --parts device --turns 5
"""

from __future__ import annotations

import argparse
import pickle
import sys
import tempfile
import time
import warnings
import zipfile
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from statistics import geometric_mean, median
from typing import Any, Final

import numpy as np
from PIL import Image

import fleetfed
from bench import ROOT
from bench.support.device_round import cpu_seconds_of, time_rounds
from bench.support.steps.job import Array
from bench.support.steps.translate import feedforward_job
from bench.support.steps.worker import started
from bench.training.step import installed_python, random_batch
from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.cloud_coordinator.coordinator.training.pace import choose_training
from fleetfed.device.training.steps import Steps
from fleetfed.shared.model.probe import random_examples
from fleetfed.shared.model.runtime.installed import make_interpreter
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.wire.messages import Training

DEVICES: Final = 5
EXAMPLES: Final = 20
PICTURES: Final = 60
MODELS: Final[dict[str, tuple[str, dict[str, Any]]]] = {
    "digits": (str(ROOT / "examples/deployed/digits_int8.tflite"), {}),
    "resnet8": ("mlperf-tiny/pretrainedResnet_quant.tflite", {"input_range": (0, 255)}),
    "mobilenet": ("deployed/mobilenet_v1_0.25_128_quant.tflite", {"input_range": (-1, 1)}),
    "yolov8n": ("cameras/yolov8n_192_full_integer_quant.tflite", {"input_range": (0, 1), "train_classes": [0]}),
}
SETTINGS: Final[dict[str, dict[str, Any]]] = {"default": {}, "one epoch": {"epochs": 1}}

Row = tuple[str, float, float | None]
"""A description, a ratio, and its limit."""


def build(data: Path, name: str, **options: Any) -> fleetfed.Run:
    file, defaults = MODELS[name]
    return fleetfed.build(data / file, **defaults | options)


def training_of(run: fleetfed.Run, settings: dict[str, Any]) -> Training:
    """Return the plan's settings in a later round."""
    config = RoundConfig()
    return choose_training(
        replace(config, training=replace(config.training, **settings)), run.card, rounds=9, loss=None
    )


def later_rounds(
    run: fleetfed.Run, fleet: Any, turns: int, between: Callable[[], float] = lambda: 1.0, **settings: Any
) -> list[float]:
    """Return the CPU seconds of each round but the first, divided by what ``between`` returns after it."""
    ratios, marks = [], list[float]()

    def on_round(row: dict[str, Any]) -> None:
        assert row["contributors"] == len(fleet), row
        if marks:
            ratios.append((time.process_time() - marks[-1]) / between())
        marks.append(time.process_time())

    fleetfed.simulate(
        run, fleet, turns + 1, callbacks=[on_round], workers=1, progress=False, allow_low_score=True, **settings
    )
    return ratios


def photos(data: Path, count: int) -> tuple[Array, Array]:
    sample = np.load(data / "cifar10-sample.npz")
    return sample["x"][:count], sample["y"][:count].astype(np.int32)


def save_classes(directory: Path, x: Array, y: Array, size: tuple[int, int]) -> Path:
    for number, (picture, label) in enumerate(zip(x, y, strict=True)):
        (directory / str(label)).mkdir(parents=True, exist_ok=True)
        Image.fromarray(picture).resize(size).save(directory / str(label) / f"{number}.jpg", quality=90)
    return directory


def against_pytorch(options: argparse.Namespace, directory: Path) -> Iterator[Row]:
    ratios: dict[str, list[float]] = {title: [] for title in SETTINGS}
    with started(options.torch or installed_python(".venv-torch"), "torch_fedavg") as peer:
        for name in ("digits", "resnet8", "mobilenet"):
            run = build(options.data, name)
            with Model(run.model, run.card) as model:
                job = feedforward_job((options.data / MODELS[name][0]).read_bytes(), model, *random_batch(run.card))
            (directory / name).write_bytes(pickle.dumps(job))
            x = random_examples(run.card, DEVICES * EXAMPLES)
            fleet = [(own, np.arange(EXAMPLES) % 10) for own in np.split(x, DEVICES)]
            for title, settings in SETTINGS.items():
                # A fifth of the examples is held out, and blends fill half of each batch.
                plan = Steps.plan(
                    training_of(run, settings), EXAMPLES * 4 // 5, run.card.batch // 2, np.random.default_rng()
                )
                request = str(directory / name), DEVICES, plan.planned
                ratio = median(later_rounds(run, fleet, options.turns, lambda: peer.ask(request), **settings))  # noqa: B023
                ratios[title].append(ratio)
                yield f"simulate / PyTorch, {name}, {title}: {plan.planned} steps", ratio, None
    for title, values in ratios.items():
        yield f"simulate / PyTorch, geometric mean, {title}", geometric_mean(values), None if SETTINGS[title] else 1.2


def against_steps(options: argparse.Namespace, directory: Path) -> Iterator[Row]:
    save_classes(directory / "resnet8", *photos(options.data, EXAMPLES), (32, 32))
    with zipfile.ZipFile(options.data / "cameras/cones.zip") as archive:
        names = [name for name in archive.namelist() if Path(name).stem.isdigit() and int(Path(name).stem) < PICTURES]
        archive.extractall(directory / "yolov8n", names)
    # The cones stand in for the class that the model trains.
    (directory / "yolov8n" / "classes.txt").write_text("person\n")
    for name, limit in (("resnet8", 1.5), ("yolov8n", 5.0)):
        run = build(options.data, name)
        for title, settings in SETTINGS.items():
            file = run.save(directory / f"{name} {title}" / "model.tflite")
            times = time_rounds(file, run.card, directory / name, training_of(run, settings), options.turns)
            facts = f"{times.steps} steps, {times.seconds:.2f} s, {times.megabytes:.0f} MB"
            yield f"device / its steps, {name}, {title}: {facts}", times.ratio, None if settings else limit
            yield "  a release round", times.release_ratio, None


def against_arrays(options: argparse.Namespace, directory: Path) -> Iterator[Row]:
    run = build(options.data, "resnet8", last_layers=1)
    x, y = photos(options.data, 2 * PICTURES)
    arrays = list(zip(np.split(x, 2), np.split(y, 2), strict=True))
    files = [save_classes(directory / str(number), *own, (640, 480)) for number, own in enumerate(arrays)]
    on_files, on_arrays = (median(later_rounds(run, fleet, 3 * options.turns)) for fleet in (files, arrays))
    yield "simulate on JPEG files / on arrays", on_files / on_arrays, 1.5


def against_litert(options: argparse.Namespace, directory: Path) -> Iterator[Row]:
    original = options.data / "mlperf-tiny/pretrainedResnet.tflite"
    run = fleetfed.build(original, input_range=(0, 255))
    pictures, y = photos(options.data, 500)
    x = pictures.astype(np.float32)
    interpreter = make_interpreter(model_path=str(original))
    interpreter.allocate_tensors()
    (given,), (taken,) = interpreter.get_input_details(), interpreter.get_output_details()

    def forward() -> None:
        for example in x:
            interpreter.set_tensor(given["index"], example[None])
            interpreter.invoke()
            interpreter.get_tensor(taken["index"])

    turns = range(3 * options.turns)
    ratio = median(cpu_seconds_of(lambda: run.evaluate(x, y)) / cpu_seconds_of(forward) for _ in turns)
    yield "Run.evaluate / LiteRT", ratio, 2.0


PARTS: Final = {
    "simulate": against_pytorch,
    "device": against_steps,
    "files": against_arrays,
    "evaluate": against_litert,
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", metavar="DATA", type=lambda path: Path(path).absolute())
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--torch", metavar="PYTHON", help="has PyTorch; default: .venv-torch")
    options = parser.parse_args()
    if options.turns < 1:
        parser.error("--turns must be at least 1")
    warnings.simplefilter("ignore")
    is_met = True
    for part in options.parts:
        with tempfile.TemporaryDirectory() as directory:
            for title, ratio, limit in PARTS[part](options, Path(directory)):
                print(f"{title:<68} {ratio:5.2f}{f'  (limit {limit:g})' if limit else ''}", flush=True)
                is_met &= limit is None or ratio <= limit
    print("All limits are met." if is_met else "A limit is missed.")
    return 0 if is_met else 1


if __name__ == "__main__":
    sys.exit(main())
