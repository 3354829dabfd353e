"""A model file of random weights, for rounds in which nobody trains."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from fleetfed.shared.model.card import Input, ModelCard, Output, file_fields
from fleetfed.shared.model.table import FLOAT32, TensorSlot


def write_model(path: Path, parameters: int, *, header: int = 4096) -> None:
    """A file with weights at fixed offsets and its card: all that a round without training needs of a model."""
    sizes = (parameters - parameters // 10, parameters // 10)
    slots = (
        TensorSlot(name="noise/kernel", shape=(sizes[0],), dtype=FLOAT32, offset=header),
        TensorSlot(name="noise/bias", shape=(sizes[1],), dtype=FLOAT32, offset=header + 4 * sizes[0]),
    )
    rng = np.random.default_rng(0)
    data = rng.bytes(header) + rng.normal(0, 0.05, parameters).astype("<f4").tobytes()
    card = ModelCard(
        name="noise",
        builder="bench",
        inputs=(Input(shape=(1,)),),
        outputs=(Output(shape=(2,), classes=2),),
        batch=1,
        signatures=(),
        **file_fields(data, slots),
    )
    path.write_bytes(data)
    path.with_suffix(".card").write_bytes(card.encode())
