"""Find the limits that applied to a round's updates, from its plan and the devices' reports. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.cloud_coordinator.coordinator.training.noise import clip_of, scale_to_fit
from fleetfed.shared.aggregate.lanes import WORD_BITS
from fleetfed.shared.aggregate.meta import MetaSum
from fleetfed.shared.control.limits import Limit
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.recipe import recipe_of
from fleetfed.shared.wire.messages import Robust, TrainPurpose

_CLIPPED_TENSOR_FRACTION_TO_WARN: Final = 0.1
"""Clipping this fraction of one device's tensor changes its update noticeably."""
_MAX_ROUNDING_RATIO_OF_EQUAL_MEANS: Final = 1.003
"""Above this ratio, two means differ by more than rounding."""


def update_limits(train: TrainPurpose, meta: MetaSum, config: RoundConfig, card: ModelCard) -> Iterator[Limit]:
    """Yield the limits that applied before the updates were summed. A DP round shows only the plan's limits."""
    if train.privacy and config.privacy and scale_to_fit(config.privacy.clip, clip_of(train)) < 1:
        yield Limit.NOISE_CLIP
    if not meta.clipped:
        return
    quantization = train.quantization
    clipped = max(fraction for i, fraction in enumerate(meta.clipped) if i not in quantization.statistics)
    is_truncated = clipped * meta.count > _CLIPPED_TENSOR_FRACTION_TO_WARN
    if is_truncated and train.robust is not Robust.NONE:
        yield Limit.ROBUST
    # Skip this check after clipping: a device that lowers its weight to fit the clips would look capped.
    if not (is_truncated or recipe_of(card).weighs_labels) and _caps_weights(train, meta):
        yield Limit.WEIGHT_CAP
    slots = sum(count for i, count in enumerate(train.sketch) if i not in quantization.statistics)
    budget = 0 if card.local_base else config.narrow_lane_budget(train.dimension)
    if 8 * slots // (WORD_BITS // quantization.lane_bits) > budget > 0:
        yield Limit.ENLARGED


def _caps_weights(train: TrainPurpose, meta: MetaSum) -> bool:
    cap = train.quantization.weight_cap
    epochs = max(
        train.training_of(labels).epochs for labels in ({}, *(override.labels for override in train.training_for))
    )
    # A cap of 1 deliberately gives equal weights. The cap is also harmless if all devices have equal amounts of data.
    # Only then does the geometric mean of the work reach the product of the arithmetic means.
    unequal = meta.examples * meta.weight / meta.count**2 / cap > _MAX_ROUNDING_RATIO_OF_EQUAL_MEANS * meta.work
    return cap > 1 and unequal and meta.examples / epochs > meta.weight + cap / 4
