"""Add up the partial sums of a round, and read the devices' metrics from the total. Pure."""

from __future__ import annotations

import math
from collections.abc import Mapping

import numpy as np

from fleetfed.shared.aggregate.accumulator import Accumulator, PartialSum, Ring
from fleetfed.shared.aggregate.meta import MetaSum, Report
from fleetfed.shared.aggregate.robust import MIN_ROBUST_INPUTS, RobustMean, ratios_to_median
from fleetfed.shared.wire.messages import Robust
from fleetfed.shared.wire.metric import UNCONFIRMED_KEY, Metric


class RoundSum:
    """The running sum of one round.

    Args:
        ring: The ring of the plan.
        capacity: The plan's cohort limit. A total that exceeds it, or that could overflow a lane, gets wider lanes.
        robust: The plan's robust aggregation rule. With a rule, one vector per gateway is kept in memory.
    """

    def __init__(self, ring: Ring, *, capacity: int, robust: Robust = Robust.NONE) -> None:
        self._total = Accumulator(ring, capacity=capacity)
        self._robust = robust
        self._metas: dict[str, MetaSum] = {}
        self._norms: dict[str, float] = {}
        self._parts: list[PartialSum] = []

    def add(self, gateway: str, part: PartialSum) -> None:
        """Add a gateway's checked sum."""
        if self._total.count + part.count > min(self._total.capacity, self._total.ring.safe_count):
            wide = part.ring.widened()
            previous = self._total.report().in_ring(wide)
            self._total = Accumulator(wide, capacity=wide.capacity, words=previous.words, count=previous.count)
        self._total.merge(part.in_ring(self._total.ring))
        if not part.ring.meta.private:
            self._metas[gateway] = part.meta()
            self._norms[gateway] = float(np.linalg.norm(part.values().astype(np.float32))) / self._metas[gateway].weight
        if self._robust is not Robust.NONE:
            self._parts.append(part)

    def metas(self) -> tuple[MetaSum, ...]:
        """Return each sum's meta words, ordered by gateway. A DP round returns none, because they lack noise."""
        return tuple(meta for _, meta in sorted(self._metas.items()))

    def by_gateway(self) -> Mapping[str, MetaSum]:
        """Return the meta words of each gateway's sum; none in a DP round."""
        return self._metas

    def relative_norms(self) -> dict[str, float]:
        """Return the norm of each gateway's mean update as a multiple of the median; none in a DP round.

        The mean of n honest updates has their norm if they agree, and is sqrt(n) times smaller if they are unrelated.
        The multiple is computed under both assumptions and the lower one is used, so that no site stands out by its
        size alone. If some sums weigh more than 1 per device, only these make the median. An object detector's other
        sites have no labels, and hardly move.
        """
        if not self._norms:
            return {}
        weighty = [name for name, meta in self._metas.items() if meta.weight > meta.count]
        agreeing = ratios_to_median(self._norms, weighty)
        unrelated = ratios_to_median(
            {name: norm * math.sqrt(self._metas[name].count) for name, norm in self._norms.items()}, weighty
        )
        return {name: min(agreeing[name], unrelated[name]) for name in self._norms}

    def total(self) -> PartialSum:
        """Return the sum of all gateways' sums."""
        return self._total.report()

    def robust_mean(self) -> RobustMean | None:
        """Return the rule that replaces the weighted mean, or None if there is no rule or too few sums."""
        return RobustMean(self._robust, tuple(self._parts)) if len(self._parts) >= MIN_ROBUST_INPUTS else None


def holdout_metrics(meta: MetaSum, metric: Metric) -> dict[str, float]:
    """Return the metrics of a round's base version on the devices' held-out examples, if any were reported."""
    if meta.holdout_score is None or meta.holdout_loss is None:
        return {}
    unconfirmed = {UNCONFIRMED_KEY: 1.0} if Report.HOLDOUT in meta.unconfirmed else {}
    baseline = {} if meta.holdout_baseline is None else {metric.of_holdout_baseline: meta.holdout_baseline}
    return {metric.of_holdout: meta.holdout_score, "holdout_loss": meta.holdout_loss} | baseline | unconfirmed
