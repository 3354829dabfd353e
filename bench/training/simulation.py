"""Speed and memory of `simulate` on one core, beside the work that no simulation can leave out.

TensorFlow's own graph is measured too where it is installed (the extra ``model``).

python -m bench.training.simulation
"""

from __future__ import annotations

import importlib.util
import time
from typing import Any, Final

import numpy as np

from fleetfed import Run, simulate
from fleetfed.device.training.trainer import Trained
from fleetfed.models import zoo
from fleetfed.models.pytorch.tensors import build_from_tensors
from fleetfed.shared.aggregate.quantize import Grid, quantize
from fleetfed.shared.model.runtime.interpreter import Adam, Model
from fleetfed.shared.system.memory import peak_mb

WEIGHTS: Final = 100_000
DEVICES: Final = 10_000
RNG: Final = np.random.default_rng(1)
DELTA: Final = RNG.normal(0, 0.01, WEIGHTS).astype(np.float32)


class NoTraining:
    def __init__(self, device: str, data: object) -> None:
        pass

    def prepare(self, card: object) -> str:
        return ""

    def train(self, task: object) -> Trained:
        return Trained(delta=DELTA, examples=1000, seen=1, steps=1, training_loss=0.0)


def without_training() -> None:
    file, card = build_from_tensors({"w": RNG.normal(0, 0.1, WEIGHTS)}, name="none", classes=2)
    run = simulate(Run(model=file, card=card), [{}] * DEVICES, 2, trainer=NoTraining, workers=1, progress=False)
    began = time.perf_counter()
    for _ in range(500):
        quantize(DELTA, Grid((WEIGHTS,), (0.16,), 4), weight=1, rng=RNG)
    alone = 500 / (time.perf_counter() - began)
    first, second = (DEVICES / row["seconds"] for row in run.history)
    print(f"{DEVICES:,} devices with {WEIGHTS:,} weights, no training: {second:.0f} devices/s, {peak_mb():.0f} MB")
    print(f"  the first round, at 8 bits: {first:.0f}/s; quantizing alone: {alone:.0f}/s")


def with_training() -> None:
    x, y = RNG.random((600, 28, 28, 1), dtype=np.float32), RNG.integers(0, 10, 600)
    settings: dict[str, Any] = {"optimizer": "adam", "learning_rate": 0.001, "holdout": 0}
    run = simulate("fedkeeper_cnn", [(x, y)] * 20, 1, workers=1, progress=False, **settings)
    ready = zoo.load("fedkeeper_cnn", 1)
    with Model(ready.data, ready.card) as model:
        weights, began = model.get_weights(), time.perf_counter()
        for _ in range(5):
            model.set_weights(weights)
            model.train_epoch(x, y, optimizer=Adam(), order=np.arange(600))
    print(f"FedKeeper's CNN, an epoch of 600 examples: {run.history[0]['seconds'] / 20:.2f} s per device")
    print(f"  the interpreter alone: {(time.perf_counter() - began) / 5:.2f} s")


def with_tensorflow() -> None:
    import keras
    import tensorflow as tf

    from fleetfed.models.zoo.models import fedkeeper_cnn

    tf.config.threading.set_intra_op_parallelism_threads(1)
    tf.config.threading.set_inter_op_parallelism_threads(1)
    x, y = RNG.random((600, 28, 28, 1), dtype=np.float32), RNG.integers(0, 10, 600)
    model = fedkeeper_cnn()
    model.compile(keras.optimizers.Adam(), "sparse_categorical_crossentropy", steps_per_execution=60)
    batches = tf.data.Dataset.from_tensor_slices((x, y)).batch(10).cache()
    model.fit(batches, shuffle=False, verbose=0)
    began = time.perf_counter()
    model.fit(batches, epochs=5, shuffle=False, verbose=0)
    print(f"  TensorFlow's own graph: {(time.perf_counter() - began) / 5:.2f} s")


if __name__ == "__main__":
    without_training()
    with_training()
    if importlib.util.find_spec("tensorflow"):
        with_tensorflow()
