"""Derive the quantization grid, the lane width and the noise of a DP plan from its settings.

The clip is an L2 norm in weight units. A *level* is one quantization step. The grid is chosen so that a delta with that
norm has a root mean square of ``resolution`` levels. So the clip in levels, and with it the noise, depends only on the
number of parameters.
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Final

from fleetfed.cloud_coordinator.coordinator.privacy import accounting
from fleetfed.cloud_coordinator.coordinator.privacy.accounting import Segment
from fleetfed.cloud_coordinator.coordinator.settings.privacy import PrivacyConfig
from fleetfed.shared.aggregate.lanes import MAX_QUANTIZATION_BITS, choose_lane_bits, levels
from fleetfed.shared.privacy.clipping import rounded_norm
from fleetfed.shared.privacy.counts import COUNTS_NORM_TO_CLIP_NORM_RATIO
from fleetfed.shared.privacy.mechanism import ring_noise
from fleetfed.shared.wire.messages import Quantization
from fleetfed.shared.wire.privacy import Privacy

_MAX_UPDATE_PEAK_TO_RMS_RATIO: Final = 60.0
"""A coordinate is clipped separately if it exceeds this multiple of the RMS of a delta at the clip."""


def norm_levels(config: PrivacyConfig, dimension: int) -> float:
    """Return the norm of a delta at the clip, in levels, before rounding."""
    return max(config.resolution * math.sqrt(dimension), 1.0)


def privacy_of(config: PrivacyConfig, dimension: int) -> Privacy:
    """Return the privacy part of a plan, for a model with ``dimension`` parameters.

    Raises:
        ConfigError: No noise multiplier meets the budget, or dp-accounting is not installed.
    """
    privacy = Privacy(
        mechanism=config.mechanism,
        clip=rounded_norm(norm_levels(config, dimension), dimension),
        noise_multiplier=config.noise_multiplier or 1.0,
        max_participations=config.participations,
        min_separation=config.separation,
        sums=config.sums,
        honest=config.honest,
        epsilon=0.0,
        delta=config.delta,
    )
    segment = Segment.of(privacy, dimension).full()
    if not config.noise_multiplier:
        multiplier = accounting.calibrate(segment, config.epsilon, config.delta)
        privacy = replace(privacy, noise_multiplier=multiplier)
        segment = replace(segment, noise_multiplier=multiplier)
    return replace(privacy, epsilon=accounting.epsilon((segment,), config.delta))


def quantization_of(
    config: PrivacyConfig,
    privacy: Privacy,
    *,
    dimension: int,
    tensors: int,
    cohort_cap: int,
    counts: bool = False,
) -> Quantization:
    """Return the grid of a round: one scale for all tensors, from public numbers only.

    Args:
        config: The privacy configuration, which sets the clip and the resolution.
        privacy: The result of `privacy_of`.
        dimension, tensors: The model's number of parameters and of tensors.
        cohort_cap: The maximum number of contributors.
        counts: Whether prediction counts are appended to each update. A single count may account for the whole norm of
            the counts.
    """
    clip_levels = norm_levels(config, dimension)
    needed_levels = min(
        clip_levels,
        max(_MAX_UPDATE_PEAK_TO_RMS_RATIO * config.resolution, COUNTS_NORM_TO_CLIP_NORM_RATIO * clip_levels * counts),
    )
    bits = next(
        (bits for bits in range(2, MAX_QUANTIZATION_BITS) if levels(bits) >= needed_levels), MAX_QUANTIZATION_BITS
    )
    noise = ring_noise(privacy)
    assert noise is not None
    lane_bits = choose_lane_bits(bits, cohort_cap, noise=noise.slack(cohort_cap))
    v_max = min(max(levels(bits) * config.clip / clip_levels, 1e-30), 1e30)
    return Quantization(bits=bits, lane_bits=lane_bits, clips=(v_max,) * tensors, weight_cap=1)
