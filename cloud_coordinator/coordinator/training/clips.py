"""Choose the quantization grid of the next round: each tensor's range (the clip), and the bit width. Pure.

The two answer different questions (docs/adr/0005). The clip must hold the largest honest update, which may come from
one device in a fleet that has converged. So it follows the size of the weights. A level must resolve the fleet's step.
So the bit width follows the last step. A wide clip then costs no accuracy, as long as 16 bits are enough.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.cloud_coordinator.coordinator.config import ClipConfig
from fleetfed.cloud_coordinator.coordinator.storage.tables import ClipState
from fleetfed.cloud_coordinator.coordinator.training.optimizers import Vector
from fleetfed.cloud_coordinator.coordinator.training.votes import follow
from fleetfed.shared.aggregate.lanes import MAX_BITS, levels
from fleetfed.shared.aggregate.meta import MetaSum
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.patch.delta import Weights, rms
from fleetfed.shared.wire.messages import Robust, TrainPurpose

_MIN_SCALE: Final = 0.02
"""The smallest assumed rms of weights. A model that starts near zero does not stay there."""
_PEAK: Final = 8.0
"""The largest weight of a dense tensor, as a multiple of its rms."""
_FIRST_CLIP: Final = 0.2
"""The smallest first clip. At 16 bits, it still resolves two batches of Adam at a learning rate of 0.0001."""
_FIRST_OF_STATISTICS: Final = 4.0
_TYPICAL: Final = 16.0
"""The smallest clip, as a multiple of a typical update's rms."""
_DECAY: Final = 0.9
_MAX_GROWTH: Final = 8.0
"""The factor by which reports, which may be false, can raise a clip above ``reach``."""
_MAX_OF_STATISTICS: Final = 64.0
"""The largest change in one round of the clip of moving statistics. Only a few rounds learn them."""
_LEVEL: Final = 0.4
"""The coarsest level, relative to one device's part of the step. Rounding then adds 3 % of the step's energy."""
_MIN_BITS: Final = 4
_WEIGHT_JUMP: Final = 4.0
"""The factor between a round's mean weight and the usual one from which it is suspect."""
_WEIGHT_DRIFT: Final = 1.25
"""The largest factor by which the usual weight changes in one round, so that a jump stays visible."""


def first_clips(weights: Weights, card: ModelCard, config: ClipConfig) -> ClipState:
    """Return the first plan's grid, which depends on the model alone, because nothing is known of the devices yet.

    Args:
        weights: The initial model, float32 of shape (parameters,).
        card: Its card.
        config: The clip configuration.

    Raises:
        ValueError: The weights do not fit the card, or are not finite.
    """
    if weights.shape != (card.parameters,) or not np.isfinite(weights).all():
        raise ValueError(f"expected {card.parameters} finite weights, found shape {weights.shape} or NaN or infinity")
    clips = np.maximum(_scales(weights, card), _FIRST_CLIP)
    for i in card.statistics:
        # A new model's variances are 1, and its means are of the order of their square roots.
        clips[i] = _FIRST_OF_STATISTICS * max(clips[i], 1.0)
    return ClipState(bits=config.first_bits, clips=_bounded(clips))


def next_clips(
    state: ClipState,
    meta: MetaSum,
    *,
    votes: Sequence[MetaSum],
    mean: Vector,
    weights: Weights,
    train: TrainPurpose,
    card: ModelCard,
    config: ClipConfig,
) -> ClipState:
    """Return the next plan's grid.

    ``clip = max(reach * weights' rms, 16 * typical update's rms, clip * (2 if anyone was clipped else 0.9))``, and at
    most eight times the first term. A robust rule exists to limit single devices, so it keeps only the second term.

    Args:
        state: The grid of the round.
        meta: The devices' summed reports.
        votes: The reports of each masked sum, or empty if every update was checked.
        mean: The round's mean delta before its sketches are lifted, float64 of shape (coordinates,).
        weights: The new model, float32 of shape (parameters,).
        train: The purpose of the round.
        card: The card of the model.
        config: The clip configuration.
    """
    # Devices scale their deltas by weight / weight_cap.
    weight = meta.weight / meta.count
    share = weight / train.quantization.weight_cap
    usual = state.weight or weight
    before = np.array(state.clips)
    reach = config.reach * share * _scales(weights, card)
    typical = np.exp2([follow(total, [each.log2_rms[i] for each in votes]) for i, total in enumerate(meta.log2_rms)])
    # Rounding errors are independent, so their sum grows with the root of the number of devices.
    sizes = np.array(train.sketch or [slot.size for slot in card.tensors])
    resolved = share * math.sqrt(meta.count) * np.array([rms(each) for each in np.split(mean, np.cumsum(sizes)[:-1])])
    wanted = _TYPICAL * typical
    ceiling = _MAX_GROWTH * reach
    if train.robust is Robust.NONE:
        grown = before * np.where(np.array(meta.clipped) > 0, 2.0, _DECAY * state.measured)
        floor = np.minimum(reach, _LEVEL * resolved * levels(config.bits)) if config.bits else reach
        wanted = np.maximum.reduce([wanted, floor, grown])
    else:
        # A median does not average rounding errors out.
        resolved = np.minimum(resolved, typical)
    clips = np.minimum(wanted, ceiling)
    trained = np.isin(range(len(sizes)), card.statistics, invert=True)
    most = _MAX_OF_STATISTICS if train.training.live_statistics else 1.0
    clips = np.where(trained, clips, np.clip(_TYPICAL * typical, before / most, before * most))
    return replace(
        state,
        bits=config.bits or _bits(clips, _LEVEL * resolved, sizes * trained),
        clips=_bounded(clips),
        work=2.0 ** follow(math.log2(meta.work), [math.log2(each.work) for each in votes]),
        weight=min(max(weight, usual / _WEIGHT_DRIFT), usual * _WEIGHT_DRIFT),
        measured=True,
        at_ceiling=bool((trained & (wanted > ceiling)).any()),
    )


def has_suspect_weight(state: ClipState, meta: MetaSum) -> bool:
    """Return whether a round's total weight has jumped, or far exceeds the number of examples.

    It scales the step and the next clips, and under a mask one device can forge it.
    """
    jump = meta.weight / meta.count / state.weight if state.weight else 1.0
    return max(jump, 1 / jump, meta.weight / max(meta.examples, meta.count)) > _WEIGHT_JUMP


def _scales(weights: Weights, card: ModelCard) -> Vector:
    """Return the rms of each tensor, or more for a sparse one. Biases start at zero, so they follow the kernels."""
    tensors = (weights[span] for span in card.table.splits())
    own = np.array([max(rms(each), float(np.abs(each).max()) / _PEAK, _MIN_SCALE) for each in tensors])
    is_kernel = np.array([len(slot.shape) > 1 for slot in card.tensors])
    return np.where(is_kernel, own, np.maximum(own, np.median(own[is_kernel]))) if is_kernel.any() else own


def _bits(clips: Vector, level: Vector, sizes: NDArray[np.int64]) -> int:
    """Return the bits that give the average coordinate its tensor's ``level``. Unchanged tensors do not count."""
    moved = (level > 0) & (sizes > 0)
    if not moved.any():
        return MAX_BITS
    needed = 1 + np.average(np.log2(1 + clips[moved] / level[moved]), weights=sizes[moved])
    return min(max(math.ceil(needed), _MIN_BITS), MAX_BITS)


def _bounded(clips: Vector) -> tuple[float, ...]:
    return tuple(np.clip(clips, 2.0**-40, 2.0**20).astype(np.float32).tolist())
