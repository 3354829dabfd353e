"""Divide the byte budget of a masked update among the model's tensors (docs/adr/0010). Pure."""

from __future__ import annotations

import bisect
import math

from fleetfed.shared.aggregate.lanes import WORD_BITS
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.secure.masking import body_size


def choose_slots(card: ModelCard, *, budget: int, lane_bits: int, meta_words: int, live: bool) -> tuple[int, ...]:
    """Return the number of slots of each tensor's sketch.

    Every layer gets the same number of slots, unless it needs fewer. So small layers are sent whole, and the largest
    shrink the most. Noise of the same relative size disturbs a model's output most in its small layers.

    Args:
        card: The card of the model.
        budget: The maximum size of a masked body, in bytes.
        lane_bits: The lane width of the plan.
        meta_words: The number of meta words of the plan.
        live: Whether the round updates moving statistics. They are then sent whole, because noise could make a variance
            negative. If they need more than half of the budget, the body exceeds it.

    Raises:
        ConfigError: The budget has no room for one slot per tensor.
    """
    lanes, fixed = WORD_BITS // lane_bits, body_size(meta_words + 1)
    room = (budget - fixed) // 8 * lanes
    if room < len(card.tensors):
        needed = fixed + 8 * math.ceil(len(card.tensors) / lanes)
        raise ConfigError(
            f"update_bytes = {budget} is too small for {card.name}, which needs at least {needed} bytes. Raise "
            "aggregation.update_bytes, or remove it to use the default."
        )
    statistics = {i: card.tensors[i].size if live else 1 for i in card.statistics}
    room = max(room, sum(statistics.values()) + room // 2) if live else room
    layers = card.table.layer_sizes()

    def slots(share: int) -> tuple[int, ...]:
        return tuple(
            statistics.get(i) or max(1, slot.size * min(share, layer) // layer)
            for i, (slot, layer) in enumerate(zip(card.tensors, layers, strict=True))
        )

    too_large = bisect.bisect_right(range(max(layers) + 1), room, key=lambda share: sum(slots(share)))
    return slots(max(too_large - 1, 0))
