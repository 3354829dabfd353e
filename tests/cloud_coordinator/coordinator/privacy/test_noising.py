"""The coordinator's noise on a sum: one for each sum, and no word of the sum without it."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from fleetfed.cloud_coordinator.coordinator.privacy.noising import add_coordinator_noise
from fleetfed.shared.aggregate.accumulator import PartialSum, Ring
from fleetfed.shared.aggregate.meta import private_meta
from fleetfed.shared.errors import RemoteProtocolError
from fleetfed.shared.privacy.mechanism import ring_noise
from fleetfed.shared.wire.privacy import Mechanism, Privacy

COUNT = 10
KEY = b"n" * 32


def privacy(mechanism: Mechanism = Mechanism.COORDINATOR, **given: Any) -> Privacy:
    defaults: dict[str, Any] = {"clip": 300.0, "noise_multiplier": 1.0, "max_participations": 4}
    return Privacy(mechanism=mechanism, epsilon=8.0, delta=1e-6, **(defaults | given))


def total_of(private: Privacy, values: Any) -> PartialSum:
    ring = Ring.of((len(values),), bits=8, lane_bits=16, weight_cap=1, noise=ring_noise(private))
    return PartialSum(ring, ring.layout.pack(values, private_meta(COUNT)), COUNT)


def test_noise_is_deterministic_per_sum_and_differs_between_sums() -> None:
    """A coordinator whose state is put back, and that sums up other devices, must not give away their difference."""
    private, sums = privacy(), np.arange(1000) - 500

    def noise_on(values: Any) -> Any:
        return add_coordinator_noise(total_of(private, values), private, KEY).values - values

    first = noise_on(sums)
    assert first.std() == pytest.approx(300, rel=0.1)
    assert np.array_equal(first, noise_on(sums.copy()))
    other = sums.copy()
    other[7] += 1
    assert np.count_nonzero(first != noise_on(other)) > 900


def test_out_of_range_sum_is_rejected_without_leaking_its_values() -> None:
    with pytest.raises(RemoteProtocolError, match="allowed range of ±") as caught:
        add_coordinator_noise(total_of(privacy(), np.full(10, 12_345)), privacy(), KEY)
    assert "12345" not in str(caught.value)
