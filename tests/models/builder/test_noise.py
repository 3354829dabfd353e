from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from fleetfed_testing.gradient_cases import MARKS, tf

from fleetfed.models.builder import noise
from fleetfed.models.builder.noise import UniformNoise

pytestmark = MARKS


def drawn(*shape: int, steps: int = 60) -> Any:
    return np.stack([UniformNoise(tf.constant(float(step))).uniform(shape).numpy() for step in range(steps)])


def test_float32_remainder_is_exact_over_the_full_input_range() -> None:
    numbers = np.arange(2 * (noise._MODULUS_PRIME - 1) ** 2 + 1)
    assert numbers[-1] < 2**24
    np.testing.assert_array_equal(noise._remainder(tf.constant(numbers, tf.float32)), numbers % noise._MODULUS_PRIME)


def test_noise_is_uniformly_distributed_in_the_unit_interval() -> None:
    values = drawn(64, 100)
    assert values.min() >= 0
    assert values.max() < 1
    counts, _ = np.histogram(values, 10, (0, 1))
    assert np.abs(counts / values.size - 0.1).max() < 0.003


@pytest.mark.parametrize("axes", [(0, 1, 2), (1, 2, 0), (2, 0, 1)], ids=["steps", "examples", "units"])
def test_masks_are_correlated_no_more_than_by_chance(axes: tuple[int, int, int]) -> None:
    masks = (drawn(64, 100) < 0.3).transpose(axes)
    masks = masks.reshape(len(masks), -1)
    correlations = np.corrcoef(masks)[np.triu_indices(len(masks), 1)]
    assert correlations.std() * np.sqrt(masks.shape[1]) < 1.1


def test_per_example_noise_is_independent_of_the_batch_size() -> None:
    np.testing.assert_array_equal(drawn(16, 5, 7, steps=2)[:, :3], drawn(3, 5, 7, steps=2))


def test_successive_draws_within_one_step_differ() -> None:
    one = UniformNoise(1.0)
    assert not np.any(np.all(one.uniform((8, 50)).numpy() == one.uniform((8, 50)).numpy(), axis=1))


def test_normal_numbers_have_mean_0_and_variance_1() -> None:
    values = np.stack([UniformNoise(float(step)).normal((64, 100)).numpy() for step in range(30)])
    assert abs(values.mean()) < 0.01
    assert abs(values.var() - 1) < 0.02
