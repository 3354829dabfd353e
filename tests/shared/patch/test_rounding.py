"""Balanced rounding keeps the sum of each unit's weights."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra.numpy import array_shapes, arrays

from fleetfed.shared.patch.rounding import Floats, round_balanced


@pytest.mark.long
@given(arrays(np.float64, array_shapes(max_dims=5, max_side=5), elements=st.floats(-1e4, 1e4) | st.floats(-1, 1)))
def test_balanced_rounding_errors_cancel_per_unit_and_input_channel(values: Floats) -> None:
    rounded = round_balanced(values)
    assert np.array_equal(rounded, np.rint(rounded))
    errors = rounded - values if values.ndim > 1 else (rounded - values)[:, None]
    by_channel = errors.reshape(-1, *errors.shape[-2:]).sum(axis=0)
    assert max(np.abs(errors).max(), np.abs(by_channel).max()) <= 1 + 1e-6
    assert np.abs(by_channel.sum(axis=0)).max() <= 0.5 + 1e-6


def test_balanced_rounding_variance_is_close_to_nearest_rounding() -> None:
    values = np.random.default_rng(1).normal(0, 3, (300, 40))
    assert np.var(round_balanced(values) - values) < 1.1 / 12


def test_balanced_rounding_reduces_bias_along_the_first_axis() -> None:
    rng = np.random.default_rng(1)
    values = np.linspace(-0.3, 0.3, 40)[:, None] + rng.normal(0, 0.05, (40, 300))
    errors = np.abs((round_balanced(values) - values).sum(axis=1))
    assert 3 * errors.mean() < np.abs((np.rint(values) - values).sum(axis=1)).mean()
