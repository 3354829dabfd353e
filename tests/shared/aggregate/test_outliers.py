"""Outlier scores with a few Byzantine updates among honest ones."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fleetfed.shared.aggregate import robust
from fleetfed.shared.aggregate.outliers import norm, outliers
from fleetfed.shared.wire.defense import Defense, Rule

D = 400


def honest(count: int, seed: int = 1) -> np.ndarray:
    """Return updates with a common direction, like those of devices with different data."""
    rng = np.random.default_rng(seed)
    common = rng.normal(0, 3, D)
    return np.clip(np.rint(common + rng.normal(0, 3, (count, D))), -7, 7).astype(np.int8)


def test_honest_updates_are_left_alone() -> None:
    for seed in range(20):
        assert outliers(honest(20, seed), Defense(outlier_score=6)) == ()


def test_a_long_update_is_an_outlier_by_its_norm() -> None:
    matrix = honest(12)
    matrix[4] = np.where(matrix[4] >= 0, 7, -7)
    found = outliers(matrix, Defense(outlier_score=3.5))
    assert [(each.row, each.why) for each in found] == [(4, "norm")]


def test_a_flipped_update_is_an_outlier_by_its_direction() -> None:
    matrix = honest(12)
    matrix[7] = -matrix[7]
    found = outliers(matrix, Defense(outlier_score=3.5))
    assert [(each.row, each.why) for each in found] == [(7, "direction")]
    assert found[0].score > 3.5


def test_updates_of_nothing_are_no_reason_to_divide_by_zero() -> None:
    assert outliers(np.zeros((6, D), dtype=np.int8), Defense(outlier_score=3.5)) == ()


def test_krum_leaves_out_colluders_that_lie_close_together_but_far_from_the_rest() -> None:
    matrix = honest(15)
    matrix[:3] = -matrix[3]
    found = outliers(matrix, Defense(rule=Rule.KRUM, byzantine_fraction=0.2))
    assert {each.row for each in found} == {0, 1, 2}


def test_too_few_updates_are_all_added() -> None:
    matrix = honest(4)
    matrix[0] = 7
    assert outliers(matrix, Defense(rule=Rule.KRUM, outlier_score=3.5)) == ()
    assert robust.combine(matrix, Defense(rule=Rule.MEDIAN)) is None


@settings(max_examples=40, deadline=None)
@given(seed=st.integers(0, 2**32), bad=st.integers(0, 12))
def test_never_half_of_the_updates_are_left_out(seed: int, bad: int) -> None:
    rng = np.random.default_rng(seed)
    matrix = honest(12, seed)
    matrix[:bad] = rng.integers(-7, 8, (bad, D))
    found = outliers(matrix, Defense(rule=Rule.KRUM, outlier_score=3.0, byzantine_fraction=0.4))
    assert len(found) < 6


def test_a_matrix_in_blocks_gives_the_same(monkeypatch: pytest.MonkeyPatch) -> None:
    matrix, defense = honest(10), Defense(rule=Rule.MEDIAN, outlier_score=3.0)
    whole, found = robust.combine(matrix, defense), outliers(matrix, defense)
    monkeypatch.setattr(robust, "_BLOCK", 70)
    blocks = robust.combine(matrix, defense)
    assert whole is not None
    assert blocks is not None
    assert np.array_equal(blocks, whole)
    assert outliers(matrix, defense) == found


def test_a_norm_is_in_levels() -> None:
    assert norm(np.array([3, -4], dtype=np.int8)) == 5.0


@pytest.mark.parametrize(
    "defense", [Defense(outlier_score=0.1, minimum=3), Defense(rule=Rule.KRUM, byzantine_fraction=0.2, minimum=3)]
)
@pytest.mark.parametrize("count", [3, 5])
def test_the_order_of_the_updates_does_not_decide_a_tie(defense: Defense, count: int) -> None:
    # A gateway sorts updates by their random ids. Of three updates, two often have the same score.
    for seed in range(20):
        matrix = honest(count, seed)
        found = {each.row for each in outliers(matrix, defense)}
        assert {count - 1 - each.row for each in outliers(matrix[::-1], defense)} == found
