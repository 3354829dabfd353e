"""The count sketch: linear, unbiased, and the same for everyone who has the seed."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fleetfed.shared.aggregate.sketch import CountSketch


def sketch_of(size: int, slots: int, *, seed: int = 0, tensor: int = 0) -> CountSketch:
    return CountSketch(seed=seed.to_bytes(32), tensor=tensor, size=size, slots=slots)


@pytest.mark.long
@given(st.integers(1, 40_000), st.integers(1, 40_000))
def test_sketch_is_linear_and_lift_is_its_transpose(size: int, slots: int) -> None:
    sketch, rng = sketch_of(size, min(slots, size)), np.random.default_rng(size)
    a, b, y = rng.integers(-99, 99, size), rng.integers(-99, 99, size), rng.integers(-99, 99, sketch.slots)
    assert np.array_equal(sketch.apply(a + b), sketch.apply(a) + sketch.apply(b))
    assert sketch.apply(a) @ y == a @ sketch.lift(y)
    assert np.array_equal(sketch.unlift(sketch.lift(y)), y)  # type: ignore[arg-type]


def test_sketch_recovers_one_hot_values_and_fills_slots_evenly() -> None:
    sketch = sketch_of(50, 8)
    matrix = np.array([sketch.apply(row) for row in np.eye(50)])
    assert all(sketch.lift(row)[i] == 1 for i, row in enumerate(matrix))
    assert set(np.abs(matrix).sum(axis=0)) == {6, 7}


def test_sketch_differs_for_each_seed_and_tensor() -> None:
    values = np.arange(100.0)
    made = [sketch_of(100, 10, seed=seed, tensor=tensor).apply(values) for seed in (0, 1) for tensor in (0, 1)]
    assert len({each.tobytes() for each in made}) == 4


def test_unlift_returns_none_for_values_not_produced_by_lift() -> None:
    assert sketch_of(100, 10).unlift(np.arange(100.0)) is None


def test_sketch_of_infinite_values_is_non_finite_without_a_warning() -> None:
    assert not np.isfinite(sketch_of(100, 2).apply(np.full(100, np.inf, dtype=np.float32))).any()


@pytest.mark.parametrize("slots", [0, 11])
def test_sketch_rejects_slot_count_below_one_or_above_tensor_size(slots: int) -> None:
    with pytest.raises(ValueError, match="between 1 and 10 slots"):
        sketch_of(10, slots)
