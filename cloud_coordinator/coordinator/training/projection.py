"""Choose the projection of each layer for subspace training, which keeps updates small (docs/adr/0010)."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from fleetfed.shared.aggregate.lanes import WORD_BITS
from fleetfed.shared.aggregate.meta import meta_words
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.secure.box import TAG_SIZE
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.analytics import AnalyticsQuery
from fleetfed.shared.wire.projection import Factor, Projection

_STATISTICS_BITS: Final = 12
"""Fewest bits of an update with moving statistics in it."""
_SMALLEST: Final = 4096
"""Fewest values of a tensor that is worth a projection."""
_USUAL_ROWS: Final = 128
_FEWEST_ROWS: Final = 16


@dataclass(frozen=True, slots=True)
class _Part:
    """The shape of a tensor as the matrix that is projected."""

    rows: int
    columns: int

    def rank(self, share: int, of: int) -> int:
        """Return the numbers sent per column if ``share`` of a layer's ``of`` values may be sent; 0 for all."""
        if share >= of:
            return 0
        return max(1, min(self.rows * share // of, self.rows - 1, self.columns))


def choose_projection(
    card: ModelCard, *, budget: int, lane_bits: int, seed: bytes, analytics: AnalyticsQuery | None = None
) -> Projection | None:
    """Return which tensors are sent in part, and how large a part; None if the whole update fits the budget.

    Every layer gets the same share of the budget: layers that fit into it are sent whole, the others in part. So small
    tensors (biases, first convolutions, the last layer) are always sent whole, and only the largest layers are reduced.

    Args:
        card: The card of the model.
        budget: The maximum size of a masked body, in bytes.
        lane_bits: The lane width of the plan.
        seed: 16 bytes, new in every round.
        analytics: The analytics query of the plan; its answers take a part of the budget.

    Raises:
        ConfigError: The tensors that must be sent whole do not fit.
    """
    sizes = tuple(slot.size for slot in card.tensors)
    lanes = WORD_BITS // lane_bits
    room = ((budget - TAG_SIZE) // 8 - meta_words(len(sizes), analytics)) * lanes
    if sum(sizes) <= room:
        return None
    parts = {tensor: part for tensor, size in enumerate(sizes) if (part := _part(card.tensors[tensor].shape, size))}
    layers: dict[str, int] = {}
    for tensor in parts:
        layers[_layer(card, tensor)] = layers.get(_layer(card, tensor), 0) + sizes[tensor]

    def ranks(share: int) -> dict[int, int]:
        return {tensor: part.rank(share, layers[_layer(card, tensor)]) for tensor, part in parts.items()}

    def sent_sizes(chosen: Mapping[int, int]) -> tuple[int, ...]:
        return tuple(
            chosen[tensor] * parts[tensor].columns if chosen.get(tensor) else size for tensor, size in enumerate(sizes)
        )

    least = sum(sent_sizes(ranks(0)))
    if least > room:
        needed = 8 * (math.ceil(least / lanes) + meta_words(len(sizes), analytics)) + TAG_SIZE
        raise ConfigError(
            f"update_bytes = {budget} is too small for {card.name}: at least {needed} bytes are needed. Raise "
            "update_bytes, lower cohort_cap or `bits` in [clips], or set update_bytes = 0 to send full updates."
        )
    low, high = 0, max(layers.values())
    while high - low > 1:
        middle = (low + high) // 2
        low, high = (middle, high) if sum(sent_sizes(ranks(middle))) <= room else (low, middle)
    chosen = ranks(low)
    factors = tuple(
        Factor(tensor=tensor, rows=parts[tensor].rows, rank=rank) for tensor, rank in sorted(chosen.items()) if rank
    )
    return Projection(seed=seed, factors=factors, sizes=sent_sizes(chosen))


def _layer(card: ModelCard, tensor: int) -> str:
    """Return a tensor's layer; a kernel that the file has in parts (``hidden/kernel[0:128]``) is one layer."""
    return card.tensors[tensor].name.partition("[")[0]


def _part(shape: tuple[int, ...], size: int) -> _Part | None:
    """Return a large tensor as a matrix whose columns mix inputs of one output; None for one that is sent whole."""
    if len(shape) < 2 or size < _SMALLEST:
        return None
    inputs = size // shape[-1]
    divisors = [rows for rows in range(_FEWEST_ROWS, min(inputs, limits.MAX_ROWS) + 1) if inputs % rows == 0]
    if not divisors:
        return None
    usual = [rows for rows in divisors if rows <= _USUAL_ROWS]
    rows = usual[-1] if usual else divisors[0]
    return _Part(rows, size // rows)
