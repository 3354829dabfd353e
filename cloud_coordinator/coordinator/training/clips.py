"""Choose the quantization range (the clip) of each tensor for the next round. Pure."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from statistics import median_low
from typing import Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.cloud_coordinator.coordinator.config import ClipConfig
from fleetfed.cloud_coordinator.coordinator.storage.tables import ClipState
from fleetfed.cloud_coordinator.coordinator.training.votes import follow
from fleetfed.shared.aggregate.meta import MetaSum

_SMALL_MODEL: Final = 1 << 16
_FLOOR: Final = 2.0**-40
_CEILING: Final = 2.0**20
_MOST_PER_ROUND: Final = 8.0
_MOST_MULTIPLIER: Final = 8.0
_GROW: Final = 1.5
_UNCONFIRMED_MULTIPLIER: Final = 2.5
"""Factor beyond which a multiplier grows only if most masked sums report clipping."""
_OF_STATISTICS: Final = 8.0
"""A clip in units of the rms: statistics are few, with shorter tails than a large tensor's deltas."""
_MOST_OF_STATISTICS: Final = 64.0
"""Largest factor by which such a clip may change in one round: only a few rounds learn statistics."""


def default_bits(parameters: int, *, sketched: bool) -> int:
    """Return the default bit width of a model's updates.

    On non-IID data the devices' deltas nearly cancel, so rounding noise can exceed their mean. Small models can afford
    the bits that prevent this. A sketch multiplies the noise, so it gets one bit more than a whole update.
    """
    return 6 if parameters <= _SMALL_MODEL else 5 if sketched else 4


def first_clips(
    weights: NDArray[np.float32], sizes: Sequence[int], config: ClipConfig, statistics: Collection[int] = ()
) -> ClipState:
    """Return the first plan's clips, which depend on the model alone, because nothing is known of the devices yet.

    The first round also has more bits, so that a clip that is far too large still resolves the deltas.

    Args:
        weights: The initial model, float32 of shape (sum of sizes,).
        sizes: Coordinates of each tensor.
        config: The clip configuration.
        statistics: Indices of the tensors that are moving statistics.

    Raises:
        ValueError: The sizes do not fit the weights, or these are not finite.
    """
    if weights.shape != (sum(sizes),) or not np.isfinite(weights).all():
        raise ValueError(
            f"the weights (shape {weights.shape}) must be finite and match the tensor sizes {tuple(sizes)}"
        )
    rms, at = [], 0
    for size in sizes:
        part = weights[at : at + size].astype(np.float64)
        rms.append(math.sqrt(float(np.dot(part, part)) / size))
        at += size
    moving = sorted(value for i, value in enumerate(rms) if value > 0 and i not in statistics)
    # Biases start at zero, which does not show how far they will move, so they get the median of the others.
    usual = moving[len(moving) // 2] if moving else 0.1
    # A new model's variances are 1, and its means are of the order of their square roots.
    still = [1.0 if i in statistics else usual for i in range(len(rms))]
    clips = tuple(_bound(config.first_share * (value or other)) for value, other in zip(rms, still, strict=True))
    return ClipState(bits=config.first_bits, clips=clips, multipliers=(config.multiplier,) * len(clips))


def next_clips(
    state: ClipState,
    meta: MetaSum,
    config: ClipConfig,
    statistics: Collection[int] = (),
    *,
    frozen: bool = False,
    votes: Sequence[MetaSum] = (),
) -> ClipState:
    """Return the next plan's clips, adapted to the devices' aggregated statistics for each tensor.

    - ``clip = multiplier * 2**mean(log2_rms)``: the geometric mean over the contributions of the weighted delta's rms,
      which one device that moves far (or lies) shifts little;
    - the multiplier of a tensor is steered by the fraction that was clipped there: above the target it grows, well
      below it shrinks back, never below what the configuration asks for nor above eight times it, because a
      heavy-tailed tensor needs a larger multiple of its rms than a smooth one;
    - a clip moves by at most a factor of eight per round;
    - in a secure round it stays near what most sums report (`follow`). While two sums disagree, updates have the
      bits of the first round, which resolve the deltas even with a clip that is far too large.

    Moving statistics of normalization layers can move arbitrarily far, but only in a model's first rounds. Their clips
    adapt faster, and stay fixed while the statistics are frozen.

    Args:
        state: The clips of that round.
        meta: The aggregate's meta words.
        config: The clip configuration, which may have changed since the previous round.
        statistics: Indices of the tensors that are moving statistics.
        frozen: Whether these were frozen in that round.
        votes: The meta words of each masked sum, or empty if every update was checked.

    Raises:
        ValueError: ``meta`` has another number of tensors.
    """
    if len(meta.clipped) != len(state.clips):
        raise ValueError(f"expected clipping counts for {len(state.clips)} tensors, found {len(meta.clipped)}")
    clips, multipliers, bits = [], [], config.bits
    for i, (clip, multiplier, clipped, log2_rms) in enumerate(
        zip(state.clips, state.multipliers, meta.clipped, meta.log2_rms, strict=True)
    ):
        before = math.log2(clip / (_OF_STATISTICS if i in statistics else multiplier))
        log2_rms, disputed = follow(log2_rms, [each.log2_rms[i] for each in votes], before)
        if i in statistics:
            if not frozen:
                wanted = _OF_STATISTICS * 2.0**log2_rms
                clip = _bound(min(max(wanted, clip / _MOST_OF_STATISTICS), clip * _MOST_OF_STATISTICS))
            clips.append(clip)
            multipliers.append(multiplier)
            continue
        if disputed:
            bits = max(config.bits, config.first_bits)
        if votes and multiplier * _GROW > _UNCONFIRMED_MULTIPLIER * config.multiplier:
            clipped = min(clipped, median_low(each.clipped[i] for each in votes))
        wanted = multiplier * 2.0**log2_rms
        # The clipped fraction reflects the multiplier only if the clip was close to the multiplier's target. After a
        # first round, or while the deltas shrink fast, it reflects the clip instead.
        if 0.5 <= clip / wanted <= 2:
            if clipped > config.target:
                multiplier *= _GROW
            elif clipped < config.target / 4:
                multiplier /= _GROW
        multiplier = min(max(multiplier, config.multiplier), config.multiplier * _MOST_MULTIPLIER)
        wanted = multiplier * 2.0**log2_rms
        clips.append(_bound(min(max(wanted, clip / _MOST_PER_ROUND), clip * _MOST_PER_ROUND)))
        multipliers.append(multiplier)
    work = meta.work
    if votes and state.work:
        total = math.log2(work)
        work *= 2.0 ** (follow(total, [math.log2(each.work) for each in votes], math.log2(state.work))[0] - total)
    return ClipState(bits=bits, clips=tuple(clips), multipliers=tuple(multipliers), work=work)


def _bound(clip: float) -> float:
    return float(np.float32(min(max(clip, _FLOOR), _CEILING)))
