"""Simulate what differs between modes: what gateways can check, the size of updates, and the gateways' noise."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Mapping, Sequence

from fleetfed.cloud_coordinator.coordinator.settings.privacy import GatewayNoise
from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.sdk.simulation.worker import TaskResult
from fleetfed.shared.aggregate.accumulator import Accumulator, PartialSum, Ring
from fleetfed.shared.aggregate.robust import MIN_ROBUST_INPUTS
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.privacy.mechanism import add_gateway_noise
from fleetfed.shared.secure.kdf import KEY_BYTES
from fleetfed.shared.secure.masking import body_size
from fleetfed.shared.wire.messages import Robust


def check_sites(config: RoundConfig, sites: int) -> None:
    """Raise `ConfigError` if the settings do not fit this number of sites."""
    if isinstance(config.privacy, GatewayNoise) and sites > config.privacy.sums:
        raise ConfigError(f"privacy.sums is {config.privacy.sums}, but {sites} sites add noise. Raise privacy.sums")
    compares_sites = config.aggregation.robust is not Robust.NONE and not config.aggregation.gateways_read_updates
    if compares_sites and sites < MIN_ROBUST_INPUTS:
        raise ConfigError(
            f"`robust` compares the sums of sites in secure mode: expected at least {MIN_ROBUST_INPUTS} sites, "
            f"found {sites}. "
            "Give each device a `site` in `device_labels`, or set `mode` to 'plain'"
        )


def bytes_up(results: Sequence[TaskResult], config: RoundConfig, ring: Ring) -> int:
    """Return the size of all updates as devices would send them. Masked updates do not compress."""
    if config.aggregation.gateways_read_updates:
        return sum(result.size for result in results)
    return sum(len(result.seconds) for result in results) * body_size(ring.layout.n_words)


def gateways_add_noise(ring: Ring) -> bool:
    """Return whether each site's sum gets its own noise. If so, a worker task must not mix devices of several sites."""
    return ring.noise is not None and ring.noise.reveal_std > 0


def noisy_site_sums(sums: Mapping[str, PartialSum], site_of: Mapping[str, str], ring: Ring) -> dict[str, PartialSum]:
    """Return each site's sum with its gateway's noise.

    Args:
        sums: the partial sum of each worker task, keyed by one of the task's devices.
        site_of: the site of each device.
        ring: the round's arithmetic.
    """
    sites: defaultdict[str, Accumulator] = defaultdict(lambda: Accumulator(ring, capacity=ring.capacity))
    for device, partial in sums.items():
        sites[site_of[device]].merge(partial)
    # The noise is not derived from the seed, because anyone who knew the seed could remove it.
    return {site: add_gateway_noise(total.report(), os.urandom(KEY_BYTES)) for site, total in sites.items()}
