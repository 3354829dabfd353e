"""A plan's differential privacy parameters, which `fleetfed.shared.privacy` uses."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated

from fleetfed.shared.schema import Range
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.fields import Count


class Mechanism(StrEnum):
    """Who adds the noise, which determines whom the noise protects against."""

    COORDINATOR = "coordinator"
    """The coordinator adds noise to the total (central DP). It protects against everybody who sees only models."""
    GATEWAYS = "gateways"
    """Each leaf gateway adds noise to its sum, and so does the coordinator. This protects against either of them."""
    DEVICES = "devices"
    """Each device adds a share of Skellam noise (distributed DP), so that no single party can omit it."""

    @property
    def trusts_coordinator(self) -> bool:
        """Whether the coordinator sees exact sums, and could omit all of the noise."""
        return self is Mechanism.COORDINATOR


@dataclass(frozen=True, slots=True, kw_only=True)
class Privacy:
    """A round's differential privacy parameters, which devices verify and enforce.

    The unit is one device; two fleets are neighbors if one device's content is replaced by zero
    (`dp_accounting.NeighboringRelation.REPLACE_SPECIAL`). Nothing is amplified by sampling.

    Attributes:
        mechanism: who adds noise.
        clip: the L2 bound on the integers that one device sends, in quantization steps. `privacy.clipping` derives the
            bound on a delta before rounding.
        noise_multiplier: the standard deviation of the noise in the sum, divided by ``clip``.
        max_participations: the total number of rounds that one device may take part in under this guarantee.
        min_separation: the minimum number of rounds from one participation to the next; 1 allows every round.
        sums: for `GATEWAYS`, the maximum number of noisy sums in one round. It sizes the lanes and does not affect the
            guarantee.
        honest: for `DEVICES`, the number of devices whose noise is certain to be in the sum. The noise of each is
            ``noise_multiplier * clip / sqrt(honest)``.
        epsilon, delta: the guarantee over ``max_participations`` rounds, according to the coordinator's accountant.
    """

    mechanism: Mechanism
    clip: Annotated[float, Range(1.0, 1e12)]
    noise_multiplier: Annotated[float, Range(1e-3, 1e6)]
    max_participations: Annotated[int, Range(1, 1_000_000)]
    min_separation: Annotated[int, Range(1, 1_000_000)] = 1
    sums: Annotated[int, Range(1, limits.MAX_COHORT_DEVICES)] = 1
    honest: Count = 0
    epsilon: Annotated[float, Range(0.0, 1e9)]
    delta: Annotated[float, Range(0.0, 1.0)]
