"""Estimate how many devices a model needs to learn within a privacy budget. Pure."""

from __future__ import annotations

import bisect
import math
from typing import Final

from fleetfed.cloud_coordinator.coordinator.training.noise import Cohort, EligibleFleet
from fleetfed.shared.wire.privacy import Privacy

MAX_NOISE_TO_SIGNAL: Final = 0.4
"""Above this `noise_to_signal`, a model learns clearly less than without DP (``bench/security/fleet_size.py``)."""
_COHORT_SIZE_SEARCH_LIMIT: Final = 10**9


def noise_to_signal(privacy: Privacy, cohort: Cohort, *, parameters: int, rounds: float) -> float:
    """Return the noise norm divided by the step norm over ``rounds`` rounds, if all updates point the same way."""
    return cohort.relative_noise(privacy) * math.sqrt(parameters / rounds)


def devices_needed(privacy: Privacy, *, sites: int, fraction: float, parameters: int) -> int:
    """Return the smallest fleet size that learns within the budget. The search stops at a billion per round."""

    def learns(size: int) -> bool:
        cohort = Cohort(size=size, sites=sites, fraction=fraction)
        ratio = noise_to_signal(privacy, cohort, parameters=parameters, rounds=cohort.budget_rounds(privacy))
        return ratio <= MAX_NOISE_TO_SIGNAL

    cohort_size = bisect.bisect_left(range(_COHORT_SIZE_SEARCH_LIMIT), True, lo=1, key=learns)
    return round(cohort_size / fraction)


def fleet_size_warnings(privacy: Privacy, fleet: EligibleFleet, *, fraction: float, parameters: int) -> tuple[str, ...]:
    """Return a warning if the fleet has fewer than `devices_needed`.

    Args:
        privacy: The DP parameters of the rounds.
        fleet: The devices that the rounds can select.
        fraction: The share of the fleet that a round selects.
        parameters: The number of the model's parameters.
    """
    needed = devices_needed(privacy, sites=max(fleet.sites, 1), fraction=fraction, parameters=parameters)
    if fleet.devices >= needed:
        return ()
    warning = (
        f"the fleet is too small to learn at epsilon {privacy.epsilon:.3g}, because the DP noise outweighs its "
        f"updates. A model with {parameters} parameters needs about {needed} devices, and the fleet has "
        f"{fleet.devices}. A working model can get worse, so give the coordinator a validation set. "
        "To learn, use more devices, a smaller model or a larger epsilon"
    )
    return (warning,)
