from __future__ import annotations

import math
import tracemalloc
from typing import Any
from unittest import mock

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from numpy.typing import NDArray

from fleetfed.shared.aggregate.quantize import Grid, NonFiniteDeltaError, mean_delta, quantize


def rng(seed: int = 0) -> np.random.Generator:
    return np.random.default_rng(seed)


def deltas(grid: Grid, seed: int, scale: float = 0.5) -> np.ndarray:
    clips = np.repeat(grid.clips, grid.sizes)
    return (rng(seed).standard_normal(grid.dimension) * clips * scale).astype(np.float32)


GRID = Grid(sizes=(40_000, 3, 70_000), clips=(0.01, 2.0, 1e-4), bits=4)


@pytest.mark.parametrize("bits", [2, 3, 4, 8, 9, 16])
def test_extreme_deltas_are_clipped_to_the_quantization_range(bits: int) -> None:
    grid = Grid((6,), (1.0,), bits)
    delta = np.array([1e30, -1e30, 1.0, -1.0, np.nextafter(1, 2), 0.0], dtype=np.float32)
    for seed in range(200):
        values = quantize(delta, grid, weight=1, rng=rng(seed)).values
        assert values.tolist() == [grid.limit, -grid.limit, grid.limit, -grid.limit, grid.limit, 0]
    assert values.dtype == (np.int8 if bits <= 8 else np.int16)


@pytest.mark.long_cases
@pytest.mark.parametrize(("bits", "kind"), [(2, np.float32), (4, np.float32), (8, np.float64), (12, np.float32)])
def test_stochastic_rounding_is_unbiased(bits: int, kind: type) -> None:
    grid = Grid((400,), (1.0,), bits)
    delta: NDArray[Any] = rng(1).uniform(-1, 1, 400).astype(kind)
    draws, source = 2000, rng(2)
    total = np.zeros(400)
    for _ in range(draws):
        total += quantize(delta, grid, weight=1, rng=source).values
    exact = delta.astype(np.float64) * grid.limit
    # One draw is a Bernoulli variable between two levels: its standard deviation is at most one half.
    error = total / draws - exact
    assert np.abs(error).max() < 5 * 0.5 / math.sqrt(draws)
    assert abs(error.mean()) < 5 * 0.5 / math.sqrt(draws * 400)


def test_the_sum_of_many_devices_gives_the_weighted_mean_within_the_rounding_bound() -> None:
    grid = Grid(GRID.sizes, GRID.clips, bits=6, weight_cap=8)
    total = np.zeros(grid.dimension, dtype=np.int64)
    exact = np.zeros(grid.dimension)
    weights = [1, 8, 3, 5, 8, 2]
    for i, weight in enumerate(weights):
        delta = deltas(grid, i, scale=0.1)
        total += quantize(delta, grid, weight=weight, rng=rng(i)).values
        exact += weight * delta.astype(np.float64)
    mean = mean_delta(total, grid, weight=sum(weights))
    step = np.repeat(np.array(grid.clips) / grid.limit, grid.sizes)
    # Each contribution is off by less than one level of its *scaled* delta.
    bound = len(weights) * step / (sum(weights) / grid.weight_cap)
    assert (np.abs(mean - exact / sum(weights)) < bound).all()
    assert np.abs(mean - exact / sum(weights)).max() > 0


def test_quantized_values_scale_with_device_weight() -> None:
    grid = Grid((10_000,), (1.0,), bits=8, weight_cap=10)
    delta = np.full(10_000, 0.5, dtype=np.float32)
    q = quantize(delta, grid, weight=1, rng=rng())
    assert q.values.mean() == pytest.approx(127 * 0.5 / 10, abs=0.05)
    assert q.log2_rms[0] == pytest.approx(math.log2(0.05), abs=1e-5)


def test_delta_whose_square_overflows_is_clipped_and_counted() -> None:
    q = quantize(np.full(5, 1e30, dtype=np.float32), Grid((5,), (1.0,), bits=4), weight=1, rng=rng())
    assert q.values.tolist() == [7] * 5
    assert q.clipped == (5,)
    assert q.log2_rms == (math.inf,)


def test_quantize_rejects_weight_below_one_or_above_the_cap() -> None:
    for weight in (0, -1, 9):
        with pytest.raises(ValueError, match="weight"):
            quantize(deltas(GRID, 0), Grid(GRID.sizes, GRID.clips, 4, weight_cap=8), weight=weight, rng=rng())


def test_clip_counts_and_rms_are_reported_per_tensor() -> None:
    grid = Grid((4, 2, 3), (1.0, 1.0, 1.0), bits=4)
    delta = np.array([2.0, -2.0, 0.0, 0.0, 1.0, -1.0, 0.0, 0.0, 0.0])
    q = quantize(delta, grid, weight=1, rng=rng())
    assert q.clipped == (2, 0, 0)
    assert q.log2_rms[:2] == pytest.approx((0.5, 0.0))
    assert q.log2_rms[2] == pytest.approx(math.log2(1 / 7 / 8))


@pytest.mark.parametrize("bad", [math.nan, math.inf, -math.inf])
@pytest.mark.parametrize("at", [0, 40_001, 109_999])
@pytest.mark.parametrize("bits", [4, 16])
def test_quantize_rejects_nan_and_infinity_at_any_position(bad: float, at: int, bits: int) -> None:
    grid = Grid(GRID.sizes, GRID.clips, bits)
    delta = deltas(grid, 0)
    delta[at] = bad
    with pytest.raises(NonFiniteDeltaError):
        quantize(delta, grid, weight=1, rng=rng())


def test_quantize_is_deterministic_per_seed_and_does_not_modify_inputs() -> None:
    delta = deltas(GRID, 0)
    before = delta.copy()
    first = quantize(delta, GRID, weight=1, rng=rng(7))
    again = quantize(delta, GRID, weight=1, rng=rng(7))
    other = quantize(delta, GRID, weight=1, rng=rng(8))
    assert np.array_equal(delta, before)
    assert np.array_equal(first.values, again.values)
    assert not np.array_equal(first.values, other.values)


@pytest.mark.long
@given(st.integers(2, 16), st.floats(1e-8, 1e8), st.integers(0, 2**32))
def test_scaling_delta_and_clip_together_preserves_quantized_values(bits: int, clip: float, seed: int) -> None:
    unit = Grid((50,), (1.0,), bits)
    scaled = Grid((50,), (clip,), bits)
    delta = rng(seed).standard_normal(50)
    a = quantize(delta, unit, weight=1, rng=rng(seed)).values.astype(int)
    b = quantize(delta * scaled.clips[0], scaled, weight=1, rng=rng(seed)).values.astype(int)
    assert np.abs(a - b).max() <= 1  # a product may round across a level
    assert np.count_nonzero(a - b) <= 2


def test_quantize_peak_memory_is_close_to_the_output_size() -> None:
    grid = Grid((500_000,), (0.01,), bits=4)
    delta = deltas(grid, 0)
    tracemalloc.start()
    q = quantize(delta, grid, weight=1, rng=rng())
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < q.values.nbytes + 1_000_000


@pytest.mark.parametrize(
    "arguments",
    [
        {"sizes": (), "clips": ()},
        {"sizes": (3,), "clips": (1.0, 2.0)},
        {"sizes": (0,), "clips": (1.0,)},
        {"sizes": (3,), "clips": (0.0,)},
        {"sizes": (3,), "clips": (math.nan,)},
        {"sizes": (3,), "clips": (1e-45,)},
        {"sizes": (3,), "clips": (1.0,), "bits": 1},
        {"sizes": (3,), "clips": (1.0,), "bits": 17},
        {"sizes": (3,), "clips": (1.0,), "weight_cap": 0},
    ],
)
def test_impossible_grids_are_rejected(arguments: dict) -> None:
    with pytest.raises(ValueError):
        Grid(**{"bits": 4, **arguments})


def test_wrong_shapes_are_rejected() -> None:
    grid = Grid((3,), (1.0,), bits=4)
    with pytest.raises(ValueError, match="delta"):
        quantize(np.zeros(4), grid, weight=1, rng=rng())
    with pytest.raises(ValueError, match="delta"):
        quantize(np.zeros(3, dtype=np.int64), grid, weight=1, rng=rng())
    with pytest.raises(ValueError, match="averaging"):
        mean_delta(np.zeros(3, dtype=np.int64), grid, weight=0)


@pytest.mark.parametrize("bits", [4, 8, 16])
def test_a_value_at_the_clip_stays_within_the_limit_with_the_largest_random_number(bits: int) -> None:
    def largest_below_one(out: NDArray[Any], dtype: Any) -> None:
        out.fill(np.nextafter(dtype(1), dtype(0)))

    grid = Grid((1,), (1.0,), bits)
    found = quantize(np.ones(1), grid, weight=1, rng=mock.Mock(random=largest_below_one))
    assert found.values.tolist() == [grid.limit]


@pytest.mark.parametrize(("bits", "expected"), [(8, 127), (9, 254)])
def test_quantize_computes_in_float64_from_nine_bits_on(bits: int, expected: int) -> None:
    rounds_down = mock.Mock(random=lambda out, dtype: out.fill(0))
    found = quantize(np.array([1 - 1e-12]), Grid((1,), (1.0,), bits), weight=1, rng=rounds_down)
    assert found.values.tolist() == [expected]


def test_clip_count_and_rms_cover_every_chunk_of_a_large_tensor() -> None:
    found = quantize(np.full(70_000, 2.0), Grid((70_000,), (1.0,), bits=4), weight=1, rng=rng())
    assert found.clipped == (70_000,)
    assert found.log2_rms == pytest.approx((1.0,))


def test_grid_rounds_its_clips_to_float32_as_a_plan_does() -> None:
    clips = (1e-30, 0.1, 1e30)
    assert list(Grid((1, 1, 1), clips, bits=4).clips) == np.array(clips, np.float32).tolist()


def test_the_mean_of_one_device_is_its_delta() -> None:
    assert mean_delta(np.array([7, -1]), Grid((2,), (3.5,), bits=4), weight=1).tolist() == [3.5, -0.5]
