"""Choose the quantization grid of the next round: each tensor's range (the clip), and the bit width. Pure.

The two are chosen separately. The clip must hold the largest honest update, which may come from one
device in a fleet that has converged. So the clip scales with the weights. One quantization level must be fine enough to
resolve the fleet's step, so the bit width depends on the last step. A wide clip then costs no accuracy, as long as 16
bits are enough.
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
from fleetfed.cloud_coordinator.coordinator.training.votes import clamp_to_median, trim
from fleetfed.shared.aggregate.lanes import MAX_QUANTIZATION_BITS, levels
from fleetfed.shared.aggregate.meta import MetaSum
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.recipe import LABELED_PICTURE_WEIGHT, recipe_of
from fleetfed.shared.patch.delta import Weights, rms
from fleetfed.shared.wire.messages import Robust, TrainPurpose

_MIN_WEIGHT_RMS: Final = 0.02
"""A model that starts near zero does not stay there, so at least this rms is assumed."""
_WEIGHT_PEAK_TO_RMS_RATIO: Final = 8.0
"""The largest weight of a dense tensor, as a multiple of its rms."""
_MIN_FIRST_CLIP: Final = 0.2
"""At 16 bits, this clip still resolves two batches of Adam at a learning rate of 0.0001."""
_FIRST_WORK_IF_LABELS_COUNT: Final = 1.0
"""Most devices may have no labels, and so a weight of 1. One with many labels must not be an outlier among them."""
_FIRST_STATISTICS_CLIP_TO_SCALE_RATIO: Final = 4.0
_MIN_CLIP_TO_UPDATE_RMS_RATIO: Final = 16.0
_CLIP_DECAY_FACTOR: Final = 0.9
_MAX_CLIP_TO_WEIGHT_REACH_RATIO: Final = 8.0
"""Reports may be false, so they can raise a clip above ``reach`` by at most this factor."""
_MAX_STATISTICS_CLIP_CHANGE_FACTOR: Final = 64.0
"""The clip of moving statistics may change this much in one round, because only a few rounds learn them."""
_MAX_GRID_SPACING_TO_UPDATE_RATIO: Final = 0.4
"""The coarsest quantization level, relative to one device's part of the step. Rounding noise then adds 3 % energy."""
_MIN_QUANTIZATION_BITS: Final = 4
_SUSPECT_UPDATE_WEIGHT_JUMP_FACTOR: Final = 4.0
"""A round's mean weight is suspect if it differs from the usual weight by more than this factor."""
_MAX_UPDATE_WEIGHT_CHANGE_FACTOR: Final = 1.25
"""The usual weight changes by at most this factor per round, so that a jump stays visible."""


def first_clips(weights: Weights, card: ModelCard, config: ClipConfig) -> ClipState:
    """Return the first plan's grid. It depends only on the model, because the devices are still unknown.

    Args:
        weights: The initial model, float32 of shape (parameters,).
        card: The card of the model.
        config: The clip configuration.

    Raises:
        ValueError: The weights do not fit the card, or are not finite.
    """
    if weights.shape != (card.parameters,) or not np.isfinite(weights).all():
        raise ValueError(f"expected {card.parameters} finite weights, found shape {weights.shape} or NaN or infinity")
    weighs_labels = recipe_of(card).weighs_labels
    clips = np.maximum((config.reach if weighs_labels else 1.0) * _tensor_scales(weights, card), _MIN_FIRST_CLIP)
    for i in card.statistics:
        # A new model's variances are 1, and its means are of the order of their square roots.
        clips[i] = _FIRST_STATISTICS_CLIP_TO_SCALE_RATIO * max(clips[i], 1.0)
    state = ClipState(bits=config.first_bits, clips=_clamp_clips(clips))
    return replace(state, work=_FIRST_WORK_IF_LABELS_COUNT) if weighs_labels else state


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
    most eight times the first term. With robust aggregation, ``max`` keeps only the second term, because single devices
    are meant to be limited.

    Args:
        state: The grid of the round.
        meta: The devices' summed reports.
        votes: The reports of each masked sum, or empty if every update was checked.
        mean: The round's mean delta before its sketches are expanded to full size, float64 of shape (coordinates,).
        weights: The new model, float32 of shape (parameters,).
        train: The purpose of the round.
        card: The card of the model.
        config: The clip configuration.
    """
    # Devices scale their deltas by weight / weight_cap.
    weight = meta.weight / meta.count
    share = weight / train.quantization.weight_cap
    usual_weight = state.weight or weight
    old_clips = np.array(state.clips)
    recipe = recipe_of(card)
    # If only labels count, a device with the largest weight may follow a round in which nobody had any.
    largest_share = 1.0 if recipe.weighs_labels else share
    reach = config.reach * largest_share * _tensor_scales(weights, card)
    typical_rms = np.exp2(
        [clamp_to_median(total, [vote.log2_rms[i] for vote in votes]) for i, total in enumerate(meta.log2_rms)]
    )
    # Rounding errors are independent, so their sum grows with the root of the number of devices.
    sizes = np.array(train.sketch or [slot.size for slot in card.tensors])
    resolved = share * math.sqrt(meta.count) * np.array([rms(part) for part in np.split(mean, np.cumsum(sizes)[:-1])])
    target_clips = _MIN_CLIP_TO_UPDATE_RMS_RATIO * typical_rms
    ceiling = _MAX_CLIP_TO_WEIGHT_REACH_RATIO * reach
    if train.robust is Robust.NONE:
        grown = old_clips * np.where(np.array(meta.clipped) > 0, 2.0, _CLIP_DECAY_FACTOR * state.measured)
        floor = (
            np.minimum(reach, _MAX_GRID_SPACING_TO_UPDATE_RATIO * resolved * levels(config.bits))
            if config.bits
            else reach
        )
        target_clips = np.maximum.reduce([target_clips, floor, grown])
    else:
        # A median does not average rounding errors out.
        resolved = np.minimum(resolved, typical_rms)
    clips = np.minimum(target_clips, ceiling)
    is_trained = np.isin(range(len(sizes)), card.statistics, invert=True)
    max_change = _MAX_STATISTICS_CLIP_CHANGE_FACTOR if train.training.live_statistics else 1.0
    clips = np.where(
        is_trained,
        clips,
        np.clip(_MIN_CLIP_TO_UPDATE_RMS_RATIO * typical_rms, old_clips / max_change, old_clips * max_change),
    )
    return replace(
        state,
        bits=config.bits or _needed_bits(clips, _MAX_GRID_SPACING_TO_UPDATE_RATIO * resolved, sizes * is_trained),
        clips=_clamp_clips(clips),
        work=2.0 ** clamp_to_median(math.log2(meta.work), [math.log2(vote.work) for vote in votes]),
        weight=min(
            max(weight, usual_weight / _MAX_UPDATE_WEIGHT_CHANGE_FACTOR),
            usual_weight * _MAX_UPDATE_WEIGHT_CHANGE_FACTOR,
        ),
        measured=True,
        loss=trim(meta.training_loss or 0.0, [vote.training_loss or 0.0 for vote in votes])
        if recipe.measures_rate
        else None,
        at_ceiling=bool((is_trained & (target_clips > ceiling)).any()),
    )


def has_suspect_weight(state: ClipState, meta: MetaSum, card: ModelCard) -> bool:
    """Return whether a round's total weight has jumped, or far exceeds the number of examples.

    The weight scales the step and the next clips. In a masked sum, one device can forge it.
    """
    per_example = meta.weight / max(meta.examples, meta.count)
    if recipe_of(card).weighs_labels:
        # Its weight jumps whenever a device gets its first labels.
        return per_example > _SUSPECT_UPDATE_WEIGHT_JUMP_FACTOR * LABELED_PICTURE_WEIGHT
    jump = meta.weight / meta.count / state.weight if state.weight else 1.0
    return max(jump, 1 / jump, per_example) > _SUSPECT_UPDATE_WEIGHT_JUMP_FACTOR


def _tensor_scales(weights: Weights, card: ModelCard) -> Vector:
    """Return each tensor's rms, raised for sparse tensors. Biases start at zero, so they get the kernels' median."""
    tensors = (weights[span] for span in card.table.splits())
    scales = np.array(
        [
            max(rms(tensor), float(np.abs(tensor).max()) / _WEIGHT_PEAK_TO_RMS_RATIO, _MIN_WEIGHT_RMS)
            for tensor in tensors
        ]
    )
    is_kernel = np.array([len(slot.shape) > 1 for slot in card.tensors])
    return np.where(is_kernel, scales, np.maximum(scales, np.median(scales[is_kernel]))) if is_kernel.any() else scales


def _needed_bits(clips: Vector, level: Vector, sizes: NDArray[np.int64]) -> int:
    """Return the bit width that resolves each tensor's ``level`` on average, ignoring unchanged tensors."""
    moved = (level > 0) & (sizes > 0)
    if not moved.any():
        return MAX_QUANTIZATION_BITS
    needed = 1 + np.average(np.log2(1 + clips[moved] / level[moved]), weights=sizes[moved])
    return min(max(math.ceil(needed), _MIN_QUANTIZATION_BITS), MAX_QUANTIZATION_BITS)


def _clamp_clips(clips: Vector) -> tuple[float, ...]:
    return tuple(np.clip(clips, 2.0**-40, 2.0**20).astype(np.float32).tolist())
