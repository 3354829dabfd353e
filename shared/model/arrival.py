"""Store in a card whether a model arrives with a trained output layer, as `is_untrained` judges it. Pure.

A builder does this once. After a round, the weights can no longer tell.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.model.card import ModelCard, file_fields
from fleetfed.shared.model.table import FLOAT32, TensorSlot
from fleetfed.shared.model.untrained import is_untrained


def with_arrival(file: bytes, card: ModelCard) -> ModelCard:
    """Return the card of a newly built model, with `ModelCard.arrived_trained` decided from its weights."""
    return replace(card, arrived_trained=not is_untrained(file, replace(card, arrived_trained=True)))


def draft_card(tensors: Mapping[str, NDArray[Any]], **fields: Any) -> ModelCard:
    """Return `with_arrival` for a model whose file is not written yet, because its graph depends on the answer.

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
    return with_arrival(file, ModelCard(**fields, **file_fields(file, tuple(slots))))
