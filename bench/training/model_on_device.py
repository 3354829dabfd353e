"""Train a built model as a device does, with NumPy and a TFLite runtime only, and print what that costs as JSON.

    python -m bench.training.model_on_device runs/models/lenet5.tflite

Any Python with FleetFed's device part will do, so that one runtime can be compared with another: ``--gradients FILE``
keeps what it computed for the same weights and examples.
"""

from __future__ import annotations

import argparse
import json
import time
from pathlib import Path
from typing import Any

import numpy as np

from fleetfed.shared.model.card import ModelCard, Task, TensorKind
from fleetfed.shared.model.optimizers import Adam, Sgd
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.model.table import INT32

TOKENS = 1000
"""Whole numbers of an input without a range are below this."""


def random_examples(card: ModelCard, count: int, seed: int) -> tuple[Any, Any]:
    """Examples and targets that a model accepts, as `Model` takes them."""
    rng = np.random.default_rng(seed)
    columns = {}
    for each in card.inputs:
        low, high = each.range or (0, TOKENS)
        shape = (count, *each.shape)
        whole = each.dtype == INT32
        columns[each.name] = (
            rng.integers(int(low), int(high), shape).astype(np.int32)
            if whole
            else rng.normal(size=shape).astype(np.float32)
        )
    x: Any = next(iter(columns.values()))
    if len(columns) > 1:
        x = np.empty(count, [(each.name, each.dtype, each.shape) for each in card.inputs])
        for name, column in columns.items():
            x[name] = column
    if card.output.target_shape is None:
        return x, np.empty((count, 0), np.float32)
    shape = (count, *card.output.target_shape)
    match card.task:
        case Task.CLASSIFICATION:
            return x, rng.integers(0, card.classes, shape).astype(np.int32)
        case Task.MULTI_LABEL:
            return x, rng.integers(0, 2, shape).astype(np.float32)
    return x, rng.normal(size=shape).astype(np.float32)


def peak_mb() -> float:
    """The most memory that this process ever held, in MB."""
    line = next(line for line in Path("/proc/self/status").read_text().splitlines() if line.startswith("VmHWM:"))
    return int(line.split()[1]) * 1024 / 1e6


def train(path: Path, card: ModelCard, steps: int) -> dict[str, float]:
    """Take steps on one batch, so that the loss must fall."""
    x, y = random_examples(card, card.batch, 0)
    order, imported, times, losses = np.arange(card.batch), peak_mb(), [], []
    with Model(path, card) as model:
        for _ in range(steps):
            start = time.process_time()
            losses.append(model.train_epoch(x, y, optimizer=Sgd(lr=1e-3, momentum=0.9), order=order))
            times.append(time.process_time() - start)
        peak = peak_mb()
        model.set_weights(model.get_weights())
        losses += [model.train_epoch(x, y, optimizer=Adam(lr=3e-3), order=order) for _ in range(steps)]
    return {
        "ms": 1e3 * float(np.median(times[1:])),
        "peak_mb": peak,
        "beyond_imports_mb": peak - imported,
        "first_loss": losses[0],
        # Dropout makes single ones jump.
        "last_loss": float(np.median(losses[-5:])),
    }


def gradients(path: Path, card: ModelCard) -> dict[str, Any]:
    """Loss and gradients of three full batches and of a short one, at weights that hide no term behind a zero."""
    rng = np.random.default_rng(1)
    found: dict[str, Any] = {}
    with Model(path, card) as model:
        flat = model.get_weights()
        for i, part in enumerate(card.table.splits()):
            if not card.kinds or card.kinds[i] is TensorKind.TRAINED:
                flat[part] += 0.05 * rng.normal(size=flat[part].shape).astype(np.float32)
        model.set_weights(flat)
        for name, count in (("full0", card.batch), ("full1", card.batch), ("full2", card.batch), ("short", 5)):
            x, y = random_examples(card, card.batch, len(found))
            w = (np.arange(card.batch) < count).astype(np.float32)
            found[name + "_loss"], found[name] = model.gradients(x, y, w)
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model", type=Path, help="a .tflite with its .card beside it")
    parser.add_argument("--steps", type=int, default=20)
    parser.add_argument("--gradients", type=Path, metavar="FILE", help="write gradients into this .npz")
    options = parser.parse_args()
    card = ModelCard.decode(options.model.with_suffix(".card").read_bytes())
    result = train(options.model, card, options.steps)
    if options.gradients:
        np.savez(options.gradients, **gradients(options.model, card))
    print(json.dumps(result))


if __name__ == "__main__":
    main()
