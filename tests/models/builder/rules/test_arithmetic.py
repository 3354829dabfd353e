"""The rewritten arithmetic gives NumPy's results, also with more than four axes."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from fleetfed_testing.gradient_cases import MARKS, tf

from fleetfed.models.builder.rules import arithmetic

pytestmark = MARKS
FULL = (2, 3, 4, 2, 5)
broadcast = pytest.mark.parametrize("shape", [FULL, (2, 1, 1, 2, 5), (2, 3, 1, 2, 1), (4, 1, 1)], ids=str)


def numbers(shape: tuple[int, ...]) -> Any:
    """Return small integers, whose sums and products are exact."""
    return np.random.default_rng(shape).integers(-9, 9, shape).astype(np.float32)


@broadcast
def test_products_and_differences_broadcast(shape: tuple[int, ...]) -> None:
    a, b = numbers(FULL) + 1, numbers(shape)
    assert np.array_equal(arithmetic.multiply(tf.constant(a), tf.constant(b)), a * b)
    assert np.array_equal(arithmetic.subtract(tf.constant(a), tf.constant(b)), a - b)


def test_neighboring_axes_of_a_product_are_merged() -> None:
    specs = tf.TensorSpec(FULL), tf.TensorSpec((2, 1, 1, 2, 5))
    graph = tf.function(arithmetic.multiply, autograph=False).get_concrete_function(*specs).graph
    assert [each.outputs[0].shape for each in graph.get_operations() if each.type == "Mul"] == [(2, 12, 10)]


@broadcast
def test_unbroadcast_sums_over_the_repeated_axes(shape: tuple[int, ...]) -> None:
    flow = numbers(FULL)
    axes = tuple(axis for axis in range(-5, 0) if axis < -len(shape) or shape[axis] == 1)
    assert np.array_equal(arithmetic.unbroadcast(tf.constant(flow), shape), flow.sum(axes).reshape(shape))


def test_positive_indicator_is_one_only_for_inputs_above_zero() -> None:
    assert arithmetic.positive(tf.constant([-1.0, 0.0, 1e-20, 1e20])).numpy().tolist() == [0, 0, 1, 1]
