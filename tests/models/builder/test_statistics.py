"""Batch normalization uses batch statistics or frozen ones, depending on a flag."""

from __future__ import annotations

import numpy as np
import pytest
from fleetfed_testing.replayed_models import MARKS, L, model_of

from fleetfed.models.builder import statistics
from fleetfed.shared.model.optimizers import MOVING_STATISTIC_MOMENTUM

pytestmark = MARKS
X = np.array([[1], [5]], np.float32)


@pytest.mark.parametrize(("live", "output", "mean"), [(1.0, [-1, 1], 1.5), (0.0, [1, 5], 0.0)])
def test_the_flag_selects_batch_statistics_or_frozen_ones(live: float, output: list[int], mean: float) -> None:
    layer = L.BatchNormalization(momentum=0.5, epsilon=1e-9)
    with statistics.switchable_statistics(live):
        assert np.ravel(layer(X, training=True)) == pytest.approx(output)
    assert layer.moving_mean.numpy() == pytest.approx([mean])
    assert np.ravel(layer(X, training=True)) == pytest.approx([-1, 1])


def test_large_moving_statistics_do_not_round_the_batch_statistics_away() -> None:
    layer = L.BatchNormalization(
        epsilon=1e-9, moving_variance_initializer=lambda shape, dtype: np.full(shape, 1e9, dtype)
    )
    with statistics.switchable_statistics(1.0):
        assert np.ravel(layer(X, training=True)) == pytest.approx([-1, 1])


def test_batch_norm_momentum_is_overridden_only_during_the_build() -> None:
    layer = L.BatchNormalization(momentum=0.5)
    with statistics.with_device_momentum(model_of((1,), layer)):
        assert layer.momentum == MOVING_STATISTIC_MOMENTUM
    assert layer.momentum == 0.5


def test_only_trainable_batch_normalization_moves_statistics() -> None:
    assert statistics.has_moving_statistics(model_of((1,), L.BatchNormalization()))
    assert not statistics.has_moving_statistics(model_of((1,), L.BatchNormalization(trainable=False)))
    assert not statistics.has_moving_statistics(model_of((1,), L.LayerNormalization()))
