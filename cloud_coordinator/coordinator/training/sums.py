"""Add up the partial sums of a round, and read the devices' metrics from the total. Pure."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from fleetfed.shared.aggregate.accumulator import Accumulator, PartialSum, Ring
from fleetfed.shared.aggregate.meta import MetaSum, Report
from fleetfed.shared.model.metric import UNCONFIRMED, Metric


class RoundSum:
    """The running sum of one round.

    Args:
        ring: The ring of the plan.
        capacity: The plan's cohort limit. A total that exceeds it, or that could overflow a lane, gets wider lanes.
    """

    def __init__(self, ring: Ring, *, capacity: int) -> None:
        self._total = Accumulator(ring, capacity=capacity)
        self._metas: dict[str, list[MetaSum]] = {}
        self._gateways: dict[str, MetaSum] = {}
        self._parts: dict[str, tuple[PartialSum, ...]] = {}

    def add(self, gateway: str, parts: tuple[PartialSum, ...], *, apart: bool = False) -> None:
        """Add a gateway's checked sums; also keep each of them ``apart``, which takes the memory of one vector."""
        for part in parts:
            if self._total.count + part.count > min(self._total.capacity, self._total.ring.safe_count):
                wide = part.ring.widened()
                before = self._total.report().in_ring(wide)
                self._total = Accumulator(wide, capacity=wide.capacity, words=before.words, count=before.count)
            self._total.merge(part.in_ring(self._total.ring))
        self._metas[gateway] = [part.meta() for part in parts if not part.ring.meta.private]
        if self._metas[gateway]:
            words = np.sum([part.words[part.ring.layout.value_words :] for part in parts], axis=0)
            self._gateways[gateway] = parts[0].ring.meta.decode(words)
        if apart:
            self._parts[gateway] = parts

    def metas(self) -> tuple[MetaSum, ...]:
        """Return the meta words of each sum, ordered by gateway; none in a DP round, where they lack noise."""
        return tuple(meta for _, metas in sorted(self._metas.items()) for meta in metas)

    def by_gateway(self) -> Mapping[str, MetaSum]:
        """Return the meta words of each gateway's sums together; none in a DP round."""
        return self._gateways

    def report(self) -> tuple[PartialSum, tuple[PartialSum, ...]]:
        """Return the total and, if they are kept, its parts ordered by gateway, whatever order they arrived in."""
        return self._total.report(), tuple(part for _, parts in sorted(self._parts.items()) for part in parts)


def holdout_metrics(meta: MetaSum, metric: Metric) -> dict[str, float]:
    """Return the metrics of a round's first version on the devices' held-out examples; empty if none were reported."""
    if meta.holdout_score is None or meta.holdout_loss is None:
        return {}
    doubt = {UNCONFIRMED: 1.0} if Report.HOLDOUT in meta.unconfirmed else {}
    return {metric.of_holdout: meta.holdout_score, "holdout_loss": meta.holdout_loss} | doubt
