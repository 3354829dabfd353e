"""The ``[rounds.privacy]`` table, which makes rounds differentially private. Each mechanism has a dataclass."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal, TypeAlias

from fleetfed.shared.schema import Range
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.privacy import Mechanism


@dataclass(frozen=True, slots=True, kw_only=True)
class _Guarantee:
    """The settings that all mechanisms have.

    Attributes:
        epsilon: The privacy budget. If a round would take any device over the budget, it is rejected and the rounds
            pause.
        delta: The delta of the (epsilon, delta) guarantee. It must be at most 1 / n^1.1 for n enrolled devices.
        participations: The maximum number of rounds that a device may ever take part in. The device enforces this with
            its own ledger.
        separation: The minimum interval between a device's participations, in rounds.
        noise_multiplier: The standard deviation of the noise, divided by ``clip``. 0 selects the smallest value that
            stays within the budget if every device takes part as often as it may.
        clip: The maximum L2 norm of a delta, in the units of the weights. Rounds use a lower clip if the model does
            not tolerate the noise of this one.
        resolution: The number of quantization levels for a typical coordinate. Fewer levels give narrower lanes but
            more rounding noise.
    """

    epsilon: Annotated[float, Range(1e-3, 1000.0)] = 8.0
    delta: Annotated[float, Range(1e-15, 0.01)] = 1e-6
    participations: Annotated[int, Range(1, 1_000_000)] = 100
    separation: Annotated[int, Range(1, 1_000_000)] = 1
    noise_multiplier: Annotated[float, Range(0.0, 1e6)] = 0.0
    clip: Annotated[float, Range(1e-6, 1e6)] = 1.0
    resolution: Annotated[float, Range(0.75, 1000.0)] = 8.0


@dataclass(frozen=True, slots=True, kw_only=True)
class CoordinatorNoise(_Guarantee):
    """The coordinator adds the noise.

    Attributes:
        mechanism: Who adds the noise. With ``coordinator``, devices must trust the coordinator to do so. With
            ``gateways``, each leaf gateway adds it too. With ``devices``, each device adds a share.
    """

    mechanism: Literal[Mechanism.COORDINATOR] = Mechanism.COORDINATOR

    sums: ClassVar[int] = 1
    honest: ClassVar[int] = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class GatewayNoise(_Guarantee):
    """Each leaf gateway adds the noise, and so does the coordinator.

    Attributes:
        sums: The maximum number of sums that gateways reveal in one round.
    """

    mechanism: Literal[Mechanism.GATEWAYS] = Mechanism.GATEWAYS
    sums: Annotated[int, Range(1, limits.MAX_COHORT_DEVICES)] = 16

    honest: ClassVar[int] = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class DeviceNoise(_Guarantee):
    """Each device adds a share of the noise.

    Attributes:
        honest: The number of devices in every sum that you trust to add their noise. It must not exceed
            ``aggregation.minimum_cohort``.
    """

    mechanism: Literal[Mechanism.DEVICES] = Mechanism.DEVICES
    honest: Annotated[int, Range(2, limits.MAX_COHORT_DEVICES)]

    sums: ClassVar[int] = 1


PrivacyConfig: TypeAlias = CoordinatorNoise | GatewayNoise | DeviceNoise


def turns_privacy_off(overrides: Mapping[str, object]) -> bool:
    """Return whether a run's settings turn DP off explicitly. TOML has no null, so ``--set`` sends "none"."""
    privacy = overrides.get("privacy", {})
    return privacy is None or privacy is False or privacy == "none"
