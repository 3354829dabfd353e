"""Simulate the gateways of a round in which they add the DP noise."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Mapping

from fleetfed.shared.aggregate.accumulator import Accumulator, PartialSum, Ring
from fleetfed.shared.privacy.mechanism import add_gateway_noise
from fleetfed.shared.secure.kdf import KEY_SIZE


def gateways_add_noise(ring: Ring) -> bool:
    """Return whether each site's sum gets noise of its own, so that no task may mix sites."""
    return ring.noise is not None and ring.noise.released > 0


def noisy_site_sums(sums: Mapping[str, PartialSum], site_of: Mapping[str, str], ring: Ring) -> dict[str, PartialSum]:
    """Return each site's sum with its gateway's noise.

    Args:
        sums: the sum of each task, by one of its devices.
        site_of: the site of each device.
        ring: the round's arithmetic.
    """
    sites: defaultdict[str, Accumulator] = defaultdict(lambda: Accumulator(ring, capacity=ring.capacity))
    for device, partial in sums.items():
        sites[site_of[device]].merge(partial)
    # The noise does not come from the seed: anyone who knew that could remove it.
    return {site: add_gateway_noise(total.report(), os.urandom(KEY_SIZE)) for site, total in sites.items()}
