"""Train the CNN with the same .tflite file and runtime as FleetFed's devices."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
from ai_edge_litert.interpreter import Interpreter
from numpy.typing import NDArray


def _set_weights(interpreter: Interpreter, weights: NDArray[np.float32]) -> None:
    runner = interpreter.get_signature_runner("set_weights")
    tensors = {}
    start = 0
    for name, details in sorted(runner.get_input_details().items()):
        end = start + int(np.prod(details["shape"]))
        tensors[name] = weights[start:end].reshape(details["shape"])
        start = end
    runner(**tensors)


def train(
    weights: NDArray[np.float32], x: NDArray[np.float32], y: NDArray[np.int32], config: Mapping[str, Any]
) -> NDArray[np.float32]:
    """Return the flat weights after one epoch."""
    interpreter = Interpreter(model_path=config["model"], num_threads=1)
    _set_weights(interpreter, weights)
    step = interpreter.get_signature_runner("train_sgd")
    # `fleetfed.shared.model.optimizers` explains these constants.
    constants = {"keep": 0, "take": config["learning-rate"], "rate": 1, "fresh": 0, "decay": 0, "mu": 0, "step": 0}
    feeds = {name: np.full(1, value, np.float32) for name, value in constants.items()}
    for rows in np.random.default_rng().permutation(len(x)).reshape(-1, config["batch-size"]):
        step(x=x[rows], y=y[rows], w=np.ones(len(rows), np.float32), **feeds)
        feeds["keep"].fill(config["momentum"])
    trained = interpreter.get_signature_runner("get_weights")()
    return np.concatenate([trained[name].ravel() for name in sorted(trained)], dtype=np.float32)
