"""A detector's examples are standardized by robust statistics of their own."""

from __future__ import annotations

import numpy as np
import pytest
from fleetfed_testing.pumps import model, rows, windows_of

from fleetfed.shared.data import dataset
from fleetfed.shared.data.config import DataConfig


@pytest.mark.parametrize("count", [50, 1000])
@pytest.mark.parametrize("code", [6553.5, -127, 3e38])
def test_one_absurd_reading_distorts_nothing_and_its_windows_are_skipped(count: int, code: float) -> None:
    values = rows(count)
    (clean,) = dataset.load(DataConfig(), model().card, arrays=windows_of(values)).statistics
    values[20, 0] = code
    found = dataset.load(DataConfig(), model().card, arrays=windows_of(values))
    np.testing.assert_allclose(found.statistics[0], clean, rtol=0.05)
    assert found.notes == (f"skipped 8 of {count - 7} examples with a value far from all others",)


def test_a_constant_channel_gets_a_hundredth_of_its_range_as_its_deviation() -> None:
    found = dataset.load(DataConfig(), model().card, arrays=windows_of(rows(50) * [1, 0]))
    assert found.statistics[0].std[1] == pytest.approx(0.4)
