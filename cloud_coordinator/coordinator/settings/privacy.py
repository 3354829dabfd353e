"""The settings of differential privacy."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.schema import Range
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.fields import Count
from fleetfed.shared.wire.privacy import Mechanism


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
