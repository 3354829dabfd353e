"""The cumulative distribution tables behind the samplers."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest

from fleetfed.shared.privacy import noise, tables
from fleetfed.shared.privacy.tables import ThresholdTable


@pytest.mark.parametrize("build", [tables.discrete_gaussian, tables.skellam])
def test_noise_table_covers_the_tail_to_128_bit_precision(build: Callable[[float], ThresholdTable]) -> None:
    table = build(8.0)
    thresholds = [int(high) << 64 | int(low) for high, low in zip(table.high, table.low, strict=True)][:-1]
    assert thresholds == sorted(thresholds)
    # The last threshold leaves a tail of less than 2**-120, which a 64-bit table could not see.
    assert 0 < (1 << 128) - thresholds[-1] < 1 << 8
    assert table.length > 8.0 * 12.5


def test_threshold_ties_are_resolved_by_the_low_64_bits() -> None:
    table = tables.discrete_gaussian(8.0)
    for place in (0, 5, table.length - 1):
        high, low = int(table.high[place]), int(table.low[place])
        _, ties = noise.magnitudes(table, np.array([high, 1], dtype=np.uint64))
        assert list(ties) == [0]
        below = sum(1 for h, x in zip(table.high, table.low, strict=True) if (int(h), int(x)) <= (high, low))
        assert table.magnitude(high << 64 | low) == below
        if low:
            assert table.magnitude(high << 64 | (low - 1)) == below - 1
