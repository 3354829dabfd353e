"""Define the settings of differential privacy, and derive a plan's grid, lanes and noise from them.

The clip is an L2 norm in weight units. The grid is chosen so that a delta with that norm has coordinates of
``resolution`` levels (root mean square). So the clip in *levels*, and with it the noise, depends only on the number of
parameters.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Annotated, Final

from fleetfed.cloud_coordinator.coordinator.privacy import accounting
from fleetfed.cloud_coordinator.coordinator.privacy.accounting import Segment
from fleetfed.shared.aggregate.lanes import MAX_BITS, choose_lane_bits, levels
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.privacy.clipping import rounded_norm
from fleetfed.shared.privacy.counts import COUNTS_NORM
from fleetfed.shared.privacy.mechanism import ring_noise
from fleetfed.shared.schema import Range
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.fields import Count
from fleetfed.shared.wire.messages import Quantization
from fleetfed.shared.wire.privacy import Mechanism, Privacy

_PEAK: Final = 60.0
"""Largest coordinate, in units of the rms of a delta at the clip, that is not clipped separately."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PrivacyConfig:
    """The settings in ``[rounds.privacy]``, which make every round of a run differentially private.

    Attributes:
        mechanism: Who adds the noise. With ``coordinator``, devices must trust the coordinator to do so. With
            ``gateways``, each leaf gateway adds it too. With ``devices``, each device adds a share.
        epsilon: The privacy budget. If a round would take any device over the budget, it is rejected and the rounds
            pause.
        delta: The delta of the (epsilon, delta) guarantee. It must be at most 1 / n^1.1 for n enrolled devices.
        participations: The maximum number of rounds that a device may ever take part in. The device enforces this with
            its own ledger.
        separation: The minimum interval between a device's participations, in rounds.
        noise_multiplier: The standard deviation of the noise, divided by ``clip``. 0 selects the smallest value that
            stays within the budget if every device takes part as often as it may.
        clip: The maximum L2 norm of a delta, in the units of the weights.
        resolution: The number of quantization levels for a typical coordinate. Fewer levels give narrower lanes but
            more rounding noise.
        sums: With ``gateways``, the maximum number of sums that gateways reveal in one round.
        honest: With ``devices``, the number of devices in every sum that are assumed to add their noise. It must not
            exceed the plan's minimum cohort.
    """

    mechanism: Mechanism = Mechanism.COORDINATOR
    epsilon: Annotated[float, Range(1e-3, 1000.0)] = 8.0
    delta: Annotated[float, Range(1e-15, 0.01)] = 1e-6
    participations: Annotated[int, Range(1, 1_000_000)] = 100
    separation: Annotated[int, Range(1, 1_000_000)] = 1
    noise_multiplier: Annotated[float, Range(0.0, 1e6)] = 0.0
    clip: Annotated[float, Range(1e-6, 1e6)] = 1.0
    resolution: Annotated[float, Range(0.75, 1000.0)] = 8.0
    sums: Annotated[int, Range(1, limits.MAX_COHORT)] = 16
    honest: Count = 0

    def __post_init__(self) -> None:
        if self.mechanism is Mechanism.DEVICES and self.honest < 2:
            raise ConfigError(
                "mechanism = 'devices' requires `honest` to be at least 2. Set it to the number of devices in each "
                "sum that you trust to add noise."
            )
        if self.honest and self.mechanism is not Mechanism.DEVICES:
            raise ConfigError(
                "`honest` applies only if devices add the noise. Remove `honest`, or set mechanism = 'devices'."
            )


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
        sums=config.sums if config.mechanism is Mechanism.GATEWAYS else 1,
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
        counts: Whether updates end with counts, of which a single one may have their whole norm.
    """
    long = norm_levels(config, dimension)
    needed = min(long, max(_PEAK * config.resolution, COUNTS_NORM * long * counts))
    bits = next((bits for bits in range(2, MAX_BITS) if levels(bits) >= needed), MAX_BITS)
    noise = ring_noise(privacy)
    assert noise is not None
    lane_bits = choose_lane_bits(bits, cohort_cap, noise=noise.slack(cohort_cap))
    v_max = min(max(levels(bits) * config.clip / long, 1e-30), 1e30)
    return Quantization(bits=bits, lane_bits=lane_bits, clips=(v_max,) * tensors, weight_cap=1)
