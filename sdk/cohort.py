"""Choose the minimum cohort for a fleet that runs on one machine, such as the demo."""

from __future__ import annotations

from fleetfed.shared.trust.policy import DEFAULT_MINIMUM_COHORT


def cohort_for(devices: int, fraction: float) -> int:
    """Return a local fleet's ``minimum_cohort``: the default, or less if a site is too small for the default.

    Args:
        devices: The number of devices of the smallest site.
        fraction: The fraction of the devices that a round selects.
    """
    # Devices are selected independently, so half of the expected number leaves room for random variation.
    return min(max(2, devices if fraction == 1 else int(devices * fraction / 2)), DEFAULT_MINIMUM_COHORT)


def cohort_warning(cohort: int) -> str:
    """Return the warning about a cohort that `cohort_for` has lowered; empty for the default cohort."""
    if cohort >= DEFAULT_MINIMUM_COHORT:
        return ""
    return (
        f"Warning: the policy allows sums of only {cohort} devices; with larger sites, the minimum would be "
        f"{DEFAULT_MINIMUM_COHORT}"
    )
