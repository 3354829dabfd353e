"""Add the coordinator's DP noise to a round's sum before anything else uses it."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from fleetfed.cloud_coordinator.coordinator.training.step import SumReader, UsableSum
from fleetfed.shared.aggregate.accumulator import PartialSum, check_partial
from fleetfed.shared.model.scoring.counts import Counts
from fleetfed.shared.privacy import mechanism
from fleetfed.shared.privacy.mechanism import coordinator_sigma
from fleetfed.shared.secure.kdf import Label, derive
from fleetfed.shared.wire.messages import Plan
from fleetfed.shared.wire.privacy import Privacy


class PrivateSums(SumReader):
    """The sums of DP rounds, which are used only after all noise is added.

    Args:
        secret: The round's secret, which is stored before the round opens and destroyed when it is over.
        plan_hash: The header hash of the round's plan.
        sites: The number of sites that have contributed.

    Attributes:
        key: The noise is derived from this key and the sum, so a step recomputed after a crash adds the same noise.
    """

    def __init__(self, secret: bytes, plan_hash: bytes, *, sites: int) -> None:
        self._sites = sites
        self.key = derive(secret, Label.NOISE, b"coordinator" + plan_hash)

    def read(self, total: PartialSum, plan: Plan) -> UsableSum:
        """Return a round's sum with the coordinator's noise."""
        assert plan.privacy is not None
        usable = replace(add_coordinator_noise(total, plan.privacy, self.key), sites=self._sites)
        if plan.counts is None:
            return usable
        values = usable.values[-plan.counts.size :].astype(np.float64)
        sigma = mechanism.total_sigma(plan.privacy, total.count, sites=self._sites)
        counts = Counts(plan.counts, values, total.count, sigma)
        return replace(usable, meta=replace(usable.meta, counts=counts))


def add_coordinator_noise(total: PartialSum, privacy: Privacy, key: bytes) -> UsableSum:
    """Return a round's sum with the coordinator's noise, if the mechanism requires any.

    Args:
        total: The sum over all contributors, with any noise from gateways and devices.
        privacy: The DP parameters of the plan.
        key: The round's noise key.

    Raises:
        RemoteProtocolError: The sum is impossible.
    """
    meta = check_partial(total)
    values = total.values()
    if sigma := coordinator_sigma(privacy):
        values = values + mechanism.gaussian(values.size, sigma, mechanism.key_for(key, values.data.cast("B")))
    return UsableSum(values=values, meta=meta)
