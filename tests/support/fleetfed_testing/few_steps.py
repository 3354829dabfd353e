"""Train for four steps, to compare processors: ``python -m fleetfed_testing.few_steps MODEL.tflite OUT.npz``."""

from __future__ import annotations

import sys
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.runtime.interpreter import Adam, Model, Sgd


def updates(path: Path) -> dict[str, NDArray[np.float32]]:
    """Return the change of the weights, float32 of shape (parameters,), for each optimizer with and without XNNPACK."""
    card, rng = ModelCard.decode(path.with_suffix(".card").read_bytes()), np.random.default_rng(0)
    count = 4 * card.batch
    x, y = rng.random((count, *card.input_shape), dtype=np.float32), rng.integers(0, card.classes, count)
    found = {}
    for delegate in (False, True):
        for rule in (Sgd(lr=0.05, momentum=0.9), Adam()):
            with Model(path, card, delegate=delegate) as model:
                start = model.get_weights()
                model.train_epoch(x, y, optimizer=rule, order=np.arange(count))
                found[type(rule).__name__ + " with XNNPACK" * delegate] = model.get_weights() - start
    return found


if __name__ == "__main__":
    np.savez(sys.argv[2], **updates(Path(sys.argv[1])))  # type: ignore[arg-type]
