"""A write-back that another runtime or processor must repeat. Checking it imports only what a device has."""

from __future__ import annotations

import sys
from dataclasses import replace
from pathlib import Path

import numpy as np

from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.ordinary import OrdinaryModel
from fleetfed.shared.model.probe import probe
from fleetfed.shared.model.write_back import write_back


def leave(directory: Path) -> None:
    """Save the int8 digit classifier with other weights, and what this machine makes of it."""
    from fleetfed_testing.deployed import DIGITS_INT8, changed, digits, imported

    x, y = digits(0, 64)
    built = imported(DIGITS_INT8.read_bytes(), examples=x, rehearse=True)
    factors = np.random.default_rng(0).uniform(0.9, 1.2, built.card.parameters).astype(np.float32)
    trained = replace(built, data=changed(built, lambda weights: weights * factors))
    trained.save(directory)
    (directory / "expected.tflite").write_bytes(write_back(trained.data, built.card).data)
    np.savez(directory / "digits.npz", x=x, y=y)


def check(directory: Path) -> None:
    """Assert that the saved model trains, gives the same bytes here, and classifies its digits."""
    card = ModelCard.decode((directory / "model.card").read_bytes())
    probe(directory / "model.tflite", card)
    written = write_back((directory / "model.tflite").read_bytes(), card).data
    assert written == (directory / "expected.tflite").read_bytes()
    with np.load(directory / "digits.npz") as data:
        assert np.mean(OrdinaryModel(written, card).infer(data["x"]).argmax(1) == data["y"]) > 0.95


if __name__ == "__main__":
    check(Path(sys.argv[1]))
