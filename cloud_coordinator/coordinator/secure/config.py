"""Choose the default buckets and the minimum cohort of secure rounds."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from fleetfed.cloud_coordinator.coordinator.config import RoundConfig
from fleetfed.shared.aggregate.robust import Robust
from fleetfed.shared.trust.policy import MINIMUM_COHORT
from fleetfed.shared.wire.messages import Mode

_BUCKET: Final = 5
_FEWEST_BUCKETS: Final = 10
_MOST_BUCKETS: Final = 40
"""The range that `bench/backdoor.py` measures."""
_MOST_VALUES: Final = 2_000_000
"""Most values in all buckets together: gateways upload each bucket's sum, and the coordinator keeps it in memory."""


def for_fleet(config: RoundConfig, *, devices: int, parameters: int) -> RoundConfig:
    """Return the settings with the default buckets if the fleet and model sizes allow them, or else unchanged."""
    bucketed = with_auto_buckets(config)
    count = int(config.fraction * devices) // (bucketed.bucket or _BUCKET)
    fits = _FEWEST_BUCKETS <= count <= _MOST_BUCKETS and count * parameters <= _MOST_VALUES
    return bucketed if fits else config


def with_auto_buckets(config: RoundConfig) -> RoundConfig:
    """Return the settings with the default buckets and rule, unless another setting excludes them."""
    size = max(_BUCKET, config.minimum_cohort)
    # With labels the number of devices is unknown.
    excluded = config.bucket or config.privacy or config.labels
    if config.mode is not Mode.SECURE or not config.auto_buckets or excluded or size > config.cohort_cap:
        return config
    return replace(config, bucket=size, robust=Robust.REWEIGHTED_MEAN)


def cohort_for(devices: int, fraction: float) -> int:
    """Return the ``minimum_cohort`` of a trial on one machine: the default, or less if a site is too small for it.

    Args:
        devices: The number of devices of the smallest site.
        fraction: The fraction of them that a round selects.
    """
    # Devices are selected independently: half of the expected number leaves room for chance.
    return min(max(2, devices if fraction == 1 else int(devices * fraction / 2)), MINIMUM_COHORT)


def cohort_warning(cohort: int) -> str:
    """Return the warning about a cohort that `cohort_for` has lowered; empty for the default cohort."""
    if cohort >= MINIMUM_COHORT:
        return ""
    return (
        f"Warning: the policy allows sums of only {cohort} devices; with larger sites, the minimum would be "
        f"{MINIMUM_COHORT}"
    )
