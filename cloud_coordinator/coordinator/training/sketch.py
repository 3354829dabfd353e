"""Size the sketches of masked updates, and measure whether their noise costs progress (docs/adr/0010). Pure.

A sketch with ``r`` weights per slot adds ``r - 1`` times the step's energy as noise. If devices undo the fraction ``a``
of a random change in one round, the squared error changes by about ``(1 - a)**2 + (r - 1) * a**2``. So the *load*
``(r - 1) * a`` is harmless well below 1, and training diverges near 2.
"""

from __future__ import annotations

import bisect
import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

import numpy as np

from fleetfed.cloud_coordinator.coordinator.storage.tables import Undone
from fleetfed.cloud_coordinator.coordinator.training.optimizers import Vector
from fleetfed.shared.aggregate.lanes import WORD_BITS, Values
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.patch.delta import Weights, rms
from fleetfed.shared.secure.masking import body_size

_HARMFUL_LOAD: Final = 0.5
_WANTED_LOAD: Final = 0.05
_NOTICEABLE: Final = 0.01
"""The fraction from which even a low load costs progress. Classifiers stay below it, and regressions reach 1."""
_SURE: Final = 3.0
"""The standard errors by which a measurement must pass a threshold."""
_EMPTY: Final = 0.4
"""The fraction of empty slots from which a tensor is sparse."""
_RESOLVED: Final = 3.0
"""The rms of the other slots, in levels, from which rounding does not explain the empty ones."""
_MEMORY: Final = 0.7
"""The weight that earlier measurements keep in each round."""


def choose_slots(
    card: ModelCard, *, budget: int, lane_bits: int, meta_words: int, live: bool, strict: bool = False
) -> tuple[int, ...]:
    """Return the number of slots of each tensor's sketch.

    Every layer gets the same number of slots, unless it needs fewer. So small layers are sent whole, and the largest
    shrink the most. Noise of the same relative size disturbs a model's output most in its small layers.

    Args:
        card: The card of the model.
        budget: The maximum size of a masked body, in bytes.
        lane_bits: The lane width of the plan.
        meta_words: The number of meta words of the plan.
        live: Whether the round updates moving statistics. They are then sent whole, because noise could make a variance
            negative.
        strict: Whether the budget is a hard limit. Otherwise, live statistics count for at most half of it.

    Raises:
        ConfigError: The budget has no room for one slot per tensor, or is strict and has none for the statistics.
    """
    lanes = WORD_BITS // lane_bits
    fixed = body_size(meta_words + 1)
    room = (budget - fixed) // 8 * lanes
    statistics = {i: card.tensors[i].size if live else 1 for i in card.statistics}
    fewest = sum(statistics.get(i, 1) if strict else 1 for i in range(len(card.tensors)))
    if room < fewest:
        needed = fixed + 8 * math.ceil(fewest / lanes)
        freeze = " With statistics_rounds = 0, moving statistics need no room." if fewest > len(card.tensors) else ""
        raise ConfigError(
            f"update_bytes = {budget} is too small for {card.name}, which needs at least {needed} bytes. Raise "
            f"aggregation.update_bytes, or remove it to use the default.{freeze}"
        )
    if live and not strict:
        room = max(room, sum(statistics.values()) + room // 2)
    layers = card.table.layer_sizes()

    def slots(share: int) -> tuple[int, ...]:
        return tuple(
            statistics.get(i) or max(1, slot.size * min(share, layer) // layer)
            for i, (slot, layer) in enumerate(zip(card.tensors, layers, strict=True))
        )

    too_large = bisect.bisect_right(range(max(layers) + 1), room, key=lambda share: sum(slots(share)))
    return slots(max(too_large - 1, 0))


def enlarge(slots: Sequence[int], card: ModelCard, undone: Undone) -> tuple[int, ...]:
    """Return at least these slots, and enough for a harmless load if devices undo the fraction ``undone``."""
    return tuple(
        count if i in card.statistics else max(count, math.ceil(min(undone.of(i) / _WANTED_LOAD, 1) * slot.size))
        for i, (slot, count) in enumerate(zip(card.tensors, slots, strict=True))
    )


def measure_undone(before: Undone, mean: Vector, error: Weights, slots: Sequence[int], card: ModelCard) -> Undone:
    """Add one round's measurement of the fraction of a random change that devices undo.

    The last patch's rounding error is a random change that the coordinator knows. The measurement is the mean delta's
    component against it. It needs neither validation data nor a report.

    Args:
        before: The earlier measurements.
        mean: The round's lifted mean delta, float64 of shape (parameters,).
        error: The last step minus the last patch, float32 of shape (parameters,).
        slots: The number of slots of each tensor in the round.
        card: The card of the model.
    """
    ratios = _ratios(slots, card)
    spans = card.table.splits()
    measured = [span for span, ratio in zip(spans, ratios, strict=True) if ratio > 1]
    if before.assumed and not measured:
        # Once all tensors are sent whole, the largest one shows when a sketch is harmless again.
        measured = [max(spans, key=lambda span: span.stop - span.start)]
    precision = _MEMORY * before.precision
    total = before.estimate * precision
    for span in measured:
        # Devices cannot undo more than they move. The floor keeps one quiet round from outweighing all later ones.
        if deviation := max(rms(mean[span]), rms(error[span])):
            total += float((mean[span] * error[span]).sum()) / deviation**2
            precision += (span.stop - span.start) * (rms(error[span]) / deviation) ** 2
    if not measured or precision < 1:
        return before
    estimate = total / precision
    margin = _SURE / math.sqrt(precision)
    assumed = before.assumed
    if estimate - margin > max(assumed, min(_NOTICEABLE, _HARMFUL_LOAD / max(ratios))):
        assumed = min(estimate, 1.0)
    elif estimate < assumed / 2:
        assumed /= 2
    return replace(before, estimate=estimate, precision=precision, assumed=assumed)


def find_sparse(before: Undone, total: Values, slots: Sequence[int], card: ModelCard) -> Undone:
    """Mark the tensors of which the fleet changes only a small part, such as a few rows of an embedding.

    A sketch spreads their step over weights that nobody trains. That noise is never undone, so it accumulates.

    Args:
        before, slots, card: As in `measure_undone`.
        total: The sum of the updates, integers of shape (sum of slots,).
    """
    sparse = []
    for i, (values, ratio) in enumerate(zip(np.split(total, np.cumsum(slots)[:-1]), _ratios(slots, card), strict=True)):
        used = values[values != 0].astype(np.float64)
        is_new = ratio >= 2 and used.size > 0 and rms(used) > _RESOLVED
        if used.size < (1 - _EMPTY) * values.size and (is_new or i in before.sparse):
            sparse.append(i)
    return replace(before, sparse=tuple(sparse))


def damping(slots: Sequence[int], card: ModelCard, undone: Undone) -> float:
    """Return the factor by which the step must shrink so that no tensor's noise outweighs its progress.

    All tensors share it. Otherwise the whole ones would take over what a damped one should have learned.
    """
    return 1 / max(1.0, *((ratio - 1) * undone.of(i) for i, ratio in enumerate(_ratios(slots, card))))


def _ratios(slots: Sequence[int], card: ModelCard) -> list[float]:
    """Return the weights per slot of each tensor. Moving statistics are either whole or frozen."""
    return [1.0 if i in card.statistics else card.tensors[i].size / count for i, count in enumerate(slots)]
