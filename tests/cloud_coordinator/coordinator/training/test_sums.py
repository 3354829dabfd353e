"""The running sum of a round."""

from __future__ import annotations

import numpy as np

from fleetfed.cloud_coordinator.coordinator.training.sums import RoundSum
from fleetfed.shared.aggregate.accumulator import PartialSum, Ring, RingNoise, check_partial
from fleetfed.shared.aggregate.meta import private_meta


def test_round_sum_of_many_gateways_does_not_overflow_lanes() -> None:
    ring = Ring.of((5,), bits=4, lane_bits=8, weight_cap=1, noise=RingNoise())
    values = np.array([70, -70, 0, 1, -1], dtype=np.int32)
    part = PartialSum(ring, ring.layout.pack(values, private_meta(10)), 10)
    summed = RoundSum(ring, capacity=10)
    for number in range(50):
        summed.add(f"g-{number}", part)
    total = summed.total()
    assert total.values().tolist() == (50 * values).tolist()
    assert check_partial(total).count == 500
