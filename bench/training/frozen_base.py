"""CPU time of a later round on a frozen MobileNetV2, with cached features and with the base in every step.

Each device has 160 images of 96 x 96 pixels, and trains for three epochs. The simulation has five devices. The real
fleet has two, with secure rounds and 20 % held-out examples. Its figure is all that one device and its training process
do from one round to the next. One update is also compared with Keras's `fit`.

Exit status 1: the update differs, or a time exceeds its limit, which is a share of the time without the cache.

    python -m bench.training.frozen_base
"""

from __future__ import annotations

import argparse
import asyncio
import hashlib
import sys
import tempfile
import time
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
from fleetfed_testing.local_fleet import prepared

import fleetfed
from bench.support.process_usage import children, cpu_seconds
from fleetfed.device.config import DeviceConfig, DeviceEndpoint
from fleetfed.device.training.caches import with_cache
from fleetfed.device.training.tflite import TfliteTrainer
from fleetfed.device.training.trainer import TrainingTask
from fleetfed.models.builder import build
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.wire.messages import Eligibility, Training

SHAPE, EXAMPLES, EPOCHS, RATE = (96, 96, 3), 160, 3, 0.001
ROUNDS = 10
"""A device checks a release about every fifth round, so fewer rounds would give an unstable mean."""
MAX_ERROR = 1e-3
MAX_TRAINING = 0.1
MAX_DEVICE = 0.25
"""The whole device cannot reach a tenth. In every round it patches the model file of 9 MB and verifies its SHA-256,
which keeps a corrupt file out of training. The cache saves none of this work."""


def examples(seed: int, count: int = EXAMPLES) -> tuple[Any, Any]:
    rng = np.random.default_rng(seed)
    return rng.random((count, *SHAPE), np.float32), rng.integers(0, 4, count)


def make_model() -> Any:
    import keras

    keras.utils.set_random_seed(1)
    base = keras.applications.MobileNetV2(SHAPE, include_top=False, weights=None, pooling="avg")
    # With the initial statistics, a random network's features vanish, and any two updates would be equal.
    for layer in base.layers:
        if isinstance(layer, keras.layers.BatchNormalization):
            layer.momentum = 0.0
    base(examples(0, 16)[0], training=True)
    base.trainable = False
    model = keras.Sequential([keras.Input(SHAPE), base, keras.layers.Dense(4, "softmax")])
    model.compile(keras.optimizers.SGD(RATE), "sparse_categorical_crossentropy")
    return model


def write_model(model: Any, file: Path) -> Path:
    built = build(model)
    file.write_bytes(built.data)
    file.with_suffix(".card").write_bytes(built.card.encode())
    return file


def simulated_seconds(file: Path) -> float:
    marks: list[float] = []

    def mark(_: object) -> bool:
        marks.append(time.process_time())
        return False

    devices = [examples(seed) for seed in range(5)]
    fleetfed.simulate(file, devices, ROUNDS, epochs=EPOCHS, holdout=0, workers=1, progress=False, stop=mark)
    return float(np.median(np.diff(marks)))


async def device_seconds(file: Path) -> tuple[float, float]:
    """Return the CPU time per round of a device's two processes together, and of its training process."""
    x, y = examples(0)
    np.savez(data := file.with_suffix(".npz"), x=x, y=y)
    async with prepared(file.with_suffix(".fleet"), devices=2, cohort=2) as fleet:
        sources = {name: {"path": str(data)} for name in fleet.devices}
        fleet.settings = replace(fleet.settings, model=file, data=sources, device={})
        await fleet.start()
        pid, marks = fleet.fleet.supervisor.pid(fleet.devices[0]), []
        assert pid is not None
        await fleet.begin(ROUNDS + 3, epochs=EPOCHS, time_budget_factor=0)
        for number in (2, ROUNDS + 2):
            await fleet.until(lambda status, number=number: status.round > number)
            marks.append((cpu_seconds(pid), sum(map(cpu_seconds, children(pid)))))
    agent, training = np.diff(marks, axis=0)[0] / ROUNDS
    return agent + training, training


def second_update(file: Path, x: Any, y: Any) -> Any:
    """Return the update of a trainer that finds the features of an earlier one."""
    np.savez(data := file.with_suffix(".npz"), x=x, y=y)
    broker, card = DeviceEndpoint(host="none"), ModelCard.decode(file.with_suffix(".card").read_bytes())
    config = DeviceConfig(identity=file, state=file.parent, broker=broker, data=DataConfig(path=data, holdout=0))
    task = TrainingTask(
        training=Training(learning_rate=RATE, momentum=0, epochs=EPOCHS),
        eligibility=Eligibility(),
        card=card,
        model=file,
        rng=np.random.default_rng(0),
        cancelled=lambda: False,
    )
    return [TfliteTrainer(with_cache(config)).train(task).delta for _ in range(2)][1]


def keras_update(model: Any, x: Any, y: Any) -> Any:
    before = np.concatenate([np.ravel(each) for each in model.trainable_weights])
    model.fit(x, y, batch_size=len(x), epochs=EPOCHS, verbose=0)
    return np.concatenate([np.ravel(each) for each in model.trainable_weights]) - before


def main() -> int:
    """Measure both files, and print the results."""
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()
    # With one batch, the order of the examples does not matter.
    model, batch, rows = make_model(), examples(0, 16), []
    with tempfile.TemporaryDirectory(prefix="fleetfed-base-") as directory:
        with mock.patch("fleetfed.models.builder.base.find_base", return_value=(None, "")):
            whole = write_model(model, Path(directory, "whole.tflite"))
        cached = write_model(model, Path(directory, "cached.tflite"))
        expected = keras_update(model, *batch)
        print("model   file (kB)  simulation (s)  device (s)  of it training (s)  update's distance from Keras")
        for file in (whole, cached):
            error = np.linalg.norm(second_update(file, *batch) - expected) / np.linalg.norm(expected)
            rows.append((simulated_seconds(file), *asyncio.run(device_seconds(file))))
            times = "{:15.2f} {:11.2f} {:19.2f}".format(*rows[-1])
            print(f"{file.stem:7} {file.stat().st_size / 1000:9.0f} {times}  {error:.0e} (limit {MAX_ERROR:.0e})")
        data, began = cached.read_bytes(), time.process_time()
        hashlib.sha256(data)
        hashing = time.process_time() - began
    ratios = np.divide(rows[1], rows[0])
    print("ratio {:27.3f} {:11.3f} {:19.3f}".format(*ratios))
    limits = (MAX_TRAINING, MAX_DEVICE, MAX_TRAINING)
    print("limit {:27.3f} {:11.3f} {:19.3f}".format(*limits))
    print(f"One SHA-256 of the model file takes {hashing:.3f} s.")
    return int(any(ratios > limits) or not error < MAX_ERROR)


if __name__ == "__main__":
    sys.exit(main())
