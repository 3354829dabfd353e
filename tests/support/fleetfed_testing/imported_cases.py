"""What an imported model must compute, checked on whichever runtime is installed. The expectations are TensorFlow's.

`make test-builder` leaves the cases in FLEETFED_MODEL_CASES, and `make test-tflite-runtime` checks them again.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import numpy as np

from fleetfed.shared.model.arrays import part_of
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.optimizers import RmsProp
from fleetfed.shared.model.runtime.interpreter import Adam, Model, Optimizer, Sgd
from fleetfed_testing.model_cases import TOLERANCE, worst

DIRECTORY = Path(os.environ.get("FLEETFED_MODEL_CASES", "/nonexistent")) / "imported"
IS_KEPT = "FLEETFED_MODEL_CASES" in os.environ
OPTIMIZERS: dict[str, Optimizer] = {
    "sgd": Sgd(lr=0.05, momentum=0.9, clip_norm=0.1),
    # With a tiny epsilon, a step along a gradient of almost zero would be the sign of a rounding error.
    "adam": Adam(lr=0.05, beta1=0.8, beta2=0.95, epsilon=1e-2, clip_norm=0.1, weight_decay=0.5),
    "rmsprop": RmsProp(lr=0.05, rho=0.8, epsilon=1e-3, clip_norm=0.1),
}


def leave_and_check(built: Any, name: str, fallback: Path, expected: dict[str, Any]) -> None:
    """Save a built model with what `check` expects of it, in ``fallback`` if FLEETFED_MODEL_CASES is not set."""
    directory = DIRECTORY if IS_KEPT else fallback
    directory.mkdir(parents=True, exist_ok=True)
    path = directory / f"{name}.tflite"
    path.write_bytes(built.data)
    path.with_suffix(".card").write_bytes(built.card.encode())
    np.savez(path.with_suffix(".npz"), **expected)
    check(path)


def check(path: Path) -> None:
    """Compare a model with the arrays next to it, with and without XNNPACK.

    The arrays are the examples ``x`` and ``y`` with their ``scores`` and ``losses``, and the ``loss`` and ``gradient``
    of the first batch with the sample weights ``w``. Optional are the sum ``metric``, and for each of `OPTIMIZERS` how
    far one epoch moves the weights.
    """
    card = ModelCard.decode(path.with_suffix(".card").read_bytes())
    with np.load(path.with_suffix(".npz")) as arrays:
        expected = dict(arrays)
    for delegate in (True, False):
        with Model(path, card, delegate=delegate) as model:
            errors = _inference_errors(model, expected) | _training_errors(model, expected)
        wrong = {key: error for key, error in errors.items() if not error < TOLERANCE}
        assert not wrong, f"{path.stem}, {delegate=}: relative errors above {TOLERANCE}: {wrong}"


def _inference_errors(model: Model, expected: dict[str, Any]) -> dict[str, float]:
    x, y, errors = expected["x"], expected["y"], {}
    for chunk in (1, len(x), 2):
        scores, evaluation = model.infer(x, chunk=chunk), model.evaluate(x, y, chunk=chunk)
        for output in model.card.outputs:
            wanted = part_of(expected["scores"], output.name).ravel()
            errors[f"{output.name} by {chunk}"] = worst(part_of(scores, output.name).ravel(), wanted, [wanted.size])
        errors[f"losses by {chunk}"] = abs(evaluation.loss_sum / expected["losses"].sum() - 1)
        if "metric" in expected:
            errors[f"metric by {chunk}"] = abs(evaluation.score_sum - expected["metric"]) / len(x)
    return errors


def _training_errors(model: Model, expected: dict[str, Any]) -> dict[str, float]:
    x, y, batch = expected["x"], expected["y"], model.card.batch
    sizes, start = [slot.size for slot in model.card.tensors], model.get_weights()
    loss, gradient = model.gradients(x[:batch], y[:batch], expected["w"])
    errors = {"loss": abs(loss / expected["loss"] - 1), "gradient": worst(gradient, expected["gradient"], sizes)}
    for name, optimizer in OPTIMIZERS.items():
        if name in expected:
            model.set_weights(start)
            model.train_epoch(x, y, optimizer=optimizer, order=np.arange(len(x)))
            errors[name] = worst(model.get_weights() - start, expected[name], sizes)
    return errors
