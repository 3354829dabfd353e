"""Store in a card how its model arrives. Pure.

A builder does this once. After a round, the weights can no longer tell.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.model.card import ModelCard, file_fields
from fleetfed.shared.model.start import Start
from fleetfed.shared.model.table import FLOAT32, TensorSlot
from fleetfed.shared.model.untrained import start_of_weights


def with_start(card: ModelCard, start: Start) -> ModelCard:
    """Return the card of a newly built model that starts so."""
    has_fixed_inputs = start is not Start.RANDOM and bool(card.inputs)
    return replace(card, arrived_trained=start is Start.TRAINED, has_fixed_inputs=has_fixed_inputs)


def with_arrival(file: bytes, card: ModelCard, *, stated: Start | None = None, has_base: bool = False) -> ModelCard:
    """Return the card of a newly built model, with the start that the user has stated, or else that its weights show.

    Args:
        file, card: the model.
        stated: the user's option.
        has_base: whether layers outside the weight table are trained.
    """
    if stated is not None:
        return replace(with_start(card, stated), is_pretrained=stated is Start.TRAINED)
    start = start_of_weights(file, card)
    return with_start(card, Start.NEW_HEAD if has_base and start is Start.RANDOM else start)


def draft_file(tensors: Mapping[str, NDArray[Any]], **fields: Any) -> tuple[bytes, ModelCard]:
    """Return the weights and the card of a model whose file is not written yet, because its graph depends on them.

    Args:
        tensors: the weight table, by name.
        fields: the card's fields, except those that follow from the file.
    """
    slots = []
    offset = 0
    for name, values in tensors.items():
        slots.append(TensorSlot(name=name, shape=values.shape, dtype=FLOAT32, offset=offset))
        offset = slots[-1].end
    file = b"".join(np.asarray(values, "<f4").tobytes() for values in tensors.values())
    return file, ModelCard(**fields, **file_fields(file, tuple(slots)))
