"""Robust rules: the effect of poisoned inputs is bounded, and the same inputs give the same bits."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fleetfed.cloud_coordinator.coordinator.secure.unmask import decode_parts, encode_parts
from fleetfed.cloud_coordinator.coordinator.training.sums import RoundSum
from fleetfed.shared.aggregate.accumulator import PartialSum, Ring
from fleetfed.shared.aggregate.lanes import choose_lane_bits
from fleetfed.shared.aggregate.meta import Contribution
from fleetfed.shared.aggregate.quantize import Grid, mean_delta
from fleetfed.shared.aggregate.robust import (
    Robust,
    RobustRule,
    combine,
    geometric_median,
    reweighted_mean,
    trimmed_mean,
)
from fleetfed.shared.errors import StorageError
from fleetfed.shared.wire.defense import Defense, Rule

SIZES = (40_000, 3)
RING = Ring.of(SIZES, bits=8, lane_bits=choose_lane_bits(8, 100), weight_cap=10)
GRID = Grid(SIZES, (0.5, 0.25), 8, 10)
RULES: Any = [lambda vectors: trimmed_mean(vectors, trim=0.3), lambda vectors: geometric_median(vectors, iterations=50)]


def honest(count: int, size: int = 20_000) -> list[Any]:
    rng = np.random.default_rng(1)
    center = rng.normal(size=size)
    return [center + 0.1 * rng.normal(size=size) for _ in range(count)]


@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize(
    "bad",
    [
        lambda vector: np.full_like(vector, 1e9),
        lambda vector: np.random.default_rng(2).normal(size=vector.size) * 1e3,
        lambda vector: vector * 1000,
        lambda vector: -vector,
    ],
    ids=["constant", "garbage", "scaled", "flipped"],
)
def test_a_third_of_bad_buckets_does_not_move_the_mean_far(rule: Any, bad: Any) -> None:
    good = honest(7)
    attacked = rule([*good, *(bad(vector) for vector in honest(3))])
    mean = np.mean(good, axis=0)
    # As far as one honest bucket is from the others, on average.
    spread = np.mean([np.linalg.norm(vector - mean) for vector in good])
    assert np.linalg.norm(attacked - mean) < spread
    plain = np.mean([*good, *(bad(vector) for vector in honest(3))], axis=0)
    assert np.linalg.norm(attacked - mean) < np.linalg.norm(plain - mean) / 5


@pytest.mark.parametrize("rule", RULES)
def test_buckets_that_agree_give_what_they_agree_on(rule: Any) -> None:
    (vector,) = honest(1)
    assert np.allclose(rule([vector] * 5), vector, rtol=0, atol=1e-12)
    assert np.allclose(rule([vector]), vector, rtol=0, atol=1e-12)


@given(st.permutations(range(6)), st.floats(0, 0.5))
def test_a_trimmed_mean_lies_between_the_middle_values_whatever_the_order(order: list[int], trim: float) -> None:
    rows = np.random.default_rng(3).normal(size=(6, 50))
    found = trimmed_mean([rows[i] for i in order], trim=trim)
    assert np.array_equal(found, trimmed_mean(list(rows), trim=trim))
    ordered = np.sort(rows, axis=0)
    assert (found >= ordered[1] - 1e-12).all()
    assert (found <= ordered[-2] + 1e-12).all()


def test_the_geometric_median_has_the_least_sum_of_distances() -> None:
    vectors = [np.array(point, dtype=float) for point in [(0, 0), (4, 0), (0, 3), (10, 10), (1, 1)]]

    def cost(point: Any) -> float:
        return sum(float(np.linalg.norm(vector - point)) for vector in vectors)

    best = cost(geometric_median(vectors, iterations=200))
    around = np.random.default_rng(4).normal(size=(500, 2)) + geometric_median(vectors, iterations=200)
    assert best <= min(cost(point) for point in around) + 1e-6


def test_one_bucket_and_two_are_simply_averaged_by_the_trimmed_mean() -> None:
    a, b = honest(2)
    assert np.array_equal(trimmed_mean([a], trim=0.4), a)
    assert np.allclose(trimmed_mean([a, b], trim=0.4), (a + b) / 2, rtol=0, atol=1e-15)


def bucket_sums(weights: list[int]) -> list[Any]:
    """Return honest sums whose means scatter around a common one."""
    means = honest(len(weights), GRID.dimension)
    return [np.rint(20 * weight * mean).astype(np.int16) for weight, mean in zip(weights, means, strict=True)]


@pytest.mark.parametrize("weights", [[7], [7, 40], [20, 31, 25, 17, 23]])
def test_without_outliers_the_reweighted_mean_is_the_plain_mean_bit_for_bit(weights: list[int]) -> None:
    sums = bucket_sums(weights)
    plain = mean_delta(np.sum(sums, axis=0), GRID, weight=sum(weights))
    assert np.array_equal(reweighted_mean(sums, weights, GRID), plain)


@given(st.permutations(range(6)))
def test_the_order_of_buckets_does_not_change_the_reweighted_mean(order: list[int]) -> None:
    weights, rng = [3, 5, 7, 4, 6, 5], np.random.default_rng(5)
    sums = [rng.integers(-most, most, 50) for most in (100, 100, 100, 100, 700, 3000)]
    grid = Grid((50,), (0.3,), 8, 10)
    found = reweighted_mean([sums[i] for i in order], [weights[i] for i in order], grid)
    assert np.array_equal(found, reweighted_mean(sums, weights, grid))


@pytest.mark.parametrize("weight", [1, 20, 1000])
@pytest.mark.parametrize("shift", [1, 2, 3, 4, 6, 10, 10_000])
def test_no_shift_or_claimed_weight_lets_a_bucket_pull_much_harder_than_two_honest_ones(
    shift: int, weight: int
) -> None:
    *sums, own = bucket_sums([20] * 10)
    grid = Grid((GRID.dimension,), (127.0,), 8)
    mean = reweighted_mean(sums, [20] * 9, grid)
    hostile = np.rint(weight * (mean + shift)).astype(np.int64)
    moved = np.linalg.norm(reweighted_mean([*sums, hostile], [*[20] * 9, weight], grid) - mean)
    usual = np.linalg.norm(own / 20 - mean) / 10
    # Clipping would leave a far outlier at the limit.
    assert moved < usual * (0.1 if shift == 10_000 else 2.5)


def partial(seed: int, count: int) -> PartialSum:
    words = RING.layout.zeros()
    rng = np.random.default_rng(seed)
    for _ in range(count):
        values = rng.integers(-127, 128, size=sum(SIZES)).astype(np.int8)
        weight = int(rng.integers(1, 11))
        meta = RING.meta.encode(
            Contribution(weight=weight, examples=5, training_loss=0.5, clipped=(0, 0), log2_rms=(-3.0, -3.0))
        )
        words += RING.layout.pack(values, meta)
    return PartialSum(RING, words, count)


def test_the_rules_see_bucket_means_in_the_units_of_the_model() -> None:
    parts = tuple(partial(seed, 4) for seed in range(5))
    total = RoundSum(RING, capacity=100)
    total.add("b", parts[3:], apart=True)
    total.add("a", parts[:3], apart=True)
    summed, apart = total.report()
    assert [part.words.tobytes() for part in apart] == [part.words.tobytes() for part in parts]
    assert summed.count == 20
    means = [mean_delta(part.values(), GRID, weight=part.meta().weight) for part in parts]
    for rule, expected in (
        (Robust.TRIMMED_MEAN, trimmed_mean(means, trim=0.2)),
        (Robust.GEOMETRIC_MEDIAN, geometric_median(means)),
    ):
        found = RobustRule(rule=rule, parts=apart).mean(GRID)
        assert np.array_equal(found, expected)


def test_sums_come_back_from_the_database_as_they_were() -> None:
    parts = (partial(1, 3), partial(2, 5))
    found = decode_parts(encode_parts(parts), RING)
    assert [(part.count, part.words.tobytes()) for part in found] == [
        (part.count, part.words.tobytes()) for part in parts
    ]
    assert decode_parts(encode_parts(()), RING) == ()
    for corrupt in (b"", b"\xc1", encode_parts(parts)[:-9], b"\x91\x91\x01"):
        with pytest.raises(StorageError, match="corrupt"):
            decode_parts(corrupt, RING)


def honest_updates(count: int, seed: int = 1) -> np.ndarray:
    """Return updates with a common direction, like those of devices with different data."""
    rng = np.random.default_rng(seed)
    common = rng.normal(0, 3, 400)
    return np.clip(np.rint(common + rng.normal(0, 3, (count, 400))), -7, 7).astype(np.int8)


@pytest.mark.parametrize("rule", [Rule.TRIMMED_MEAN, Rule.MEDIAN])
def test_a_fifth_of_hostile_updates_hardly_moves_the_sum(rule: Rule) -> None:
    matrix = honest_updates(20)
    clean = matrix[4:].astype(np.int64).sum(axis=0) * 20 / 16
    matrix[:4] = 127
    moved = combine(matrix, Defense(rule=rule, byzantine_fraction=0.2))
    assert moved is not None
    plain = matrix.astype(np.int64).sum(axis=0)
    assert np.linalg.norm(moved - clean) < 0.1 * np.linalg.norm(plain - clean)


@settings(max_examples=60, deadline=None)
@given(
    count=st.integers(5, 12),
    rule=st.sampled_from([Rule.TRIMMED_MEAN, Rule.MEDIAN]),
    byzantine_fraction=st.floats(0, 0.49),
    seed=st.integers(0, 2**32),
)
def test_a_rule_is_exact_bounded_and_blind_to_order(
    count: int, rule: Rule, byzantine_fraction: float, seed: int
) -> None:
    rng = np.random.default_rng(seed)
    matrix = rng.integers(-7, 8, (count, 9)).astype(np.int8)
    defense = Defense(rule=rule, byzantine_fraction=byzantine_fraction)
    out = combine(matrix, defense)
    assert out is not None
    again = combine(matrix[rng.permutation(count)], defense)
    assert again is not None
    assert np.array_equal(out, again)
    assert np.abs(out).max() <= 7 * count
    cut = (count - 1) // 2 if rule is Rule.MEDIAN else int(byzantine_fraction * count)
    exact = np.sort(matrix.astype(float), axis=0)[cut : count - cut].mean(axis=0) * count
    assert np.abs(out - exact).max() <= 0.5 + 1e-9
