"""A write-back that another runtime or processor must repeat. Checking it imports only what a device has."""

from __future__ import annotations

import sys
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from fleetfed.device.training.written_back import open_as_application
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.ordinary.application import OrdinaryModel
from fleetfed.shared.model.ordinary.write_back import write_back
from fleetfed.shared.model.probe import probe, random_examples

if TYPE_CHECKING:
    from fleetfed.models.assembly.built import BuiltModel


def leave(directory: Path) -> None:
    """Save the int8 digit classifier and two other models with new weights, and what this machine makes of them."""
    from fleetfed_testing import object_detectors
    from fleetfed_testing.deployed import DIGITS_INT8, digits, imported, pruned_model

    x, y = digits(0, 64)
    _save(imported(DIGITS_INT8.read_bytes(), examples=x, rehearse=True), directory)
    np.savez(directory / "digits.npz", x=x, y=y)
    ssd, pictures = _save(object_detectors.model("ssd"), directory / "ssd"), object_detectors.squares(4)[0] / 255
    np.savez(directory / "squares.npz", x=pictures, candidates=ssd.infer(pictures))
    # tflite-runtime 2.14 lacks this file's version of FULLY_CONNECTED.
    recent = _save(imported(pruned_model("blocks_dynamic")), directory / "recent")
    np.save(directory / "recent.npy", recent.infer(random_examples(recent.card, 4)))


def _save(built: BuiltModel, directory: Path) -> OrdinaryModel:
    from fleetfed_testing.deployed import changed

    factors = np.random.default_rng(0).uniform(0.9, 1.2, built.card.parameters).astype(np.float32)
    trained = replace(built, data=changed(built, lambda weights: weights * factors))
    trained.save(directory)
    written = write_back(trained.data, built.card).data
    (directory / "expected.tflite").write_bytes(written)
    return OrdinaryModel(written, built.card)


def check(directory: Path) -> None:
    """Assert that the saved models train, give the same bytes here, and answer as expected."""
    with np.load(directory / "digits.npz") as data:
        assert np.mean(_repeat(directory).infer(data["x"]).argmax(1) == data["y"]) > 0.95
    with np.load(directory / "squares.npz") as data:
        np.testing.assert_allclose(_repeat(directory / "ssd").infer(data["x"]), data["candidates"], atol=1e-4)
    card = ModelCard.decode((directory / "recent/model.card").read_bytes())
    with open_as_application(directory / "recent/model.tflite", card) as model:
        np.testing.assert_allclose(model.infer(random_examples(card, 4)), np.load(directory / "recent.npy"), atol=0.03)


def _repeat(directory: Path) -> OrdinaryModel:
    card = ModelCard.decode((directory / "model.card").read_bytes())
    probe(directory / "model.tflite", card)
    written = write_back((directory / "model.tflite").read_bytes(), card).data
    assert written == (directory / "expected.tflite").read_bytes()
    return OrdinaryModel(written, card)


if __name__ == "__main__":
    check(Path(sys.argv[1]))
