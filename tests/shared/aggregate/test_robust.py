"""Robust rules: the effect of poisoned inputs is bounded, and the same inputs give the same bits."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fleetfed.shared.aggregate import robust
from fleetfed.shared.aggregate.accumulator import PartialSum, Ring
from fleetfed.shared.aggregate.lanes import choose_lane_bits
from fleetfed.shared.aggregate.meta import Contribution
from fleetfed.shared.aggregate.quantize import Grid, mean_delta
from fleetfed.shared.aggregate.robust import RobustMean, robust_sum
from fleetfed.shared.wire.messages import Robust

SIZES = (400, 3)
RING = Ring.of(SIZES, bits=8, lane_bits=choose_lane_bits(8, 100), weight_cap=10)
GRID = Grid(SIZES, (0.5, 0.25), 8, 10)
RULES = [Robust.TRIMMED_MEAN, Robust.MEDIAN]


def site(values: Any, *, weight: int = 5, count: int = 1) -> PartialSum:
    """Return the sum of ``count`` equal updates."""
    report = Contribution(weight=weight, examples=5, training_loss=0.5, clipped=(0, 0), log2_rms=(-3.0, -3.0))
    words = RING.layout.pack(np.broadcast_to(values, GRID.dimension).astype(np.int8), RING.meta.encode(report))
    return PartialSum(RING, words * np.uint64(count), count)


HONEST = [site(row) for row in np.random.default_rng(1).integers(-20, 21, (6, GRID.dimension))]
MEANS = np.array([mean_delta(each.values(), GRID, weight=5) for each in HONEST])


@pytest.mark.parametrize(
    ("rule", "honest", "hostile"), [(Robust.TRIMMED_MEAN, 2, 1), (Robust.TRIMMED_MEAN, 4, 1), (Robust.MEDIAN, 6, 5)]
)
@pytest.mark.parametrize("lie", [site(127, weight=1), site(-127, weight=10, count=100)], ids=["light", "heavy"])
def test_the_mean_stays_among_the_honest_sites_whatever_weight_a_lie_claims(
    rule: Robust, honest: int, hostile: int, lie: PartialSum
) -> None:
    found = RobustMean(rule, (*HONEST[:honest], *[lie] * hostile)).mean(GRID)
    assert (found >= MEANS[:honest].min(axis=0) - 1e-12).all()
    assert (found <= MEANS[:honest].max(axis=0) + 1e-12).all()


@pytest.mark.long
@given(st.permutations(HONEST), st.sampled_from(RULES))
def test_the_order_of_the_sites_changes_no_bit_of_the_mean(order: list[PartialSum], rule: Robust) -> None:
    assert np.array_equal(RobustMean(rule, tuple(order)).mean(GRID), RobustMean(rule, tuple(HONEST)).mean(GRID))


def test_the_median_in_small_blocks_equals_numpys_in_the_units_of_the_model(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(robust, "_MAX_SORT_CELLS", 100)
    assert np.array_equal(RobustMean(Robust.MEDIAN, tuple(HONEST)).mean(GRID), np.median(MEANS, axis=0))


def honest_updates(count: int, seed: int = 1) -> np.ndarray:
    """Return updates with a common direction, like those of devices with different data."""
    rng = np.random.default_rng(seed)
    common = rng.normal(0, 3, 400)
    return np.clip(np.rint(common + rng.normal(0, 3, (count, 400))), -7, 7).astype(np.int8)


@pytest.mark.parametrize("rule", RULES)
def test_robust_rule_tolerates_twenty_percent_byzantine_updates(rule: Robust) -> None:
    matrix = honest_updates(20)
    clean = matrix[4:].astype(np.int64).sum(axis=0) * 20 / 16
    matrix[:4] = 127
    moved = robust_sum(matrix, rule)
    plain = matrix.astype(np.int64).sum(axis=0)
    assert np.linalg.norm(moved - clean) < 0.1 * np.linalg.norm(plain - clean)


@settings(max_examples=60, deadline=None)
@given(
    count=st.integers(1, 12),
    rule=st.sampled_from(RULES),
    seed=st.integers(0, 2**32),
)
def test_robust_rule_is_exact_bounded_and_order_independent(count: int, rule: Robust, seed: int) -> None:
    rng = np.random.default_rng(seed)
    matrix = rng.integers(-7, 8, (count, 9)).astype(np.int8)
    out = robust_sum(matrix, rule)
    assert np.array_equal(out, robust_sum(matrix[rng.permutation(count)], rule))
    assert np.abs(out).max() <= 7 * count
    cut = (count - 1) // 2 if rule is Robust.MEDIAN else (count >= 3) + (count >= 10)
    exact = np.sort(matrix.astype(float), axis=0)[cut : count - cut].mean(axis=0) * count
    assert np.abs(out - exact).max() <= 0.5 + 1e-9
