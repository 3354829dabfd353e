"""FleetFed's step as a device takes it, or with the argument ``forward`` the forward pass of an ordinary file."""

from __future__ import annotations

import sys
from pathlib import Path

import numpy as np

from bench.support.steps.job import ADAM_EPSILON, LEARNING_RATE
from bench.support.steps.worker import Step, serve
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.runtime.installed import make_interpreter
from fleetfed.shared.model.runtime.interpreter import Adam, Model


def training_step(path: Path) -> list[Step]:
    card = ModelCard.decode(path.with_suffix(".card").read_bytes())
    model = Model(path, card)
    batch = np.load(path.with_name("batch.npz"))
    x, y = model.after_base(batch["x"]), batch["y"]
    optimizer = Adam(lr=LEARNING_RATE, epsilon=ADAM_EPSILON)
    order = np.arange(card.batch)
    return [lambda: model.train_epoch(x, y, optimizer=optimizer, order=order)]


def forward_pass(path: Path) -> list[Step]:
    x = np.load(path.with_name("batch.npz"))["x"]
    interpreter = make_interpreter(model_path=str(path))
    (fed,) = interpreter.get_input_details()
    # An exported recurrent model takes one example at a time.
    parts = np.split(x, 1 if fed["shape_signature"][0] < 0 else len(x))
    interpreter.resize_tensor_input(fed["index"], parts[0].shape)
    interpreter.allocate_tensors()

    def forward() -> float:
        for part in parts:
            interpreter.set_tensor(fed["index"], part)
            interpreter.invoke()
        return 0.0

    return [forward]


if __name__ == "__main__":
    serve(forward_pass if sys.argv[1:] == ["forward"] else training_step)
