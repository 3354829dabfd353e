"""Examples are identified by their content, not by their position."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from fleetfed.shared.data.dataset import Dataset, split


def test_holdout_assignment_is_independent_of_example_position() -> None:
    """In a sliding window, in another order, with other labels, and in another dtype."""
    rng, ids = np.random.default_rng(3), np.arange(3000)

    def held_out(x: Any) -> set[int]:
        return set(split(Dataset(x[:, None], rng.integers(0, 5, len(x))), holdout=0.2, seed=3)[1].x.flat)

    held = held_out(ids)
    assert len(held) == pytest.approx(600, abs=70)
    for x in (ids[50:550], rng.permutation(ids), ids[:700].astype(np.float32), np.tile(ids[:300], 3)):
        assert held_out(x) == held & set(x)
    assert set(split(Dataset(ids[:, None], ids), holdout=0.2, seed=4)[1].x.flat) != held


def test_low_cardinality_input_keeps_every_value_in_the_training_set() -> None:
    switches = np.random.default_rng(0).integers(0, 2, (4000, 5))
    training, held = split(Dataset(switches, switches[:, 0]), holdout=0.2, seed=0)
    assert len(np.unique(training.x, axis=0)) == 32
    assert len(held) == pytest.approx(800, abs=100)
