"""A product takes over what follows it only where the result stays the same."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from fleetfed_testing.small_graphs import append, compute, graph_of, kinds, numbers, trained

from fleetfed.models.export.fusing import fuse
from fleetfed.models.export.graph import Graph, Operator, parse
from fleetfed.models.export.inference import make_inference_file


@pytest.mark.long
def test_exported_conv_and_dense_operators_have_constant_weights_and_fused_bias():
    graph = Graph(parse(make_inference_file(trained("digits")[0])), 0)
    products = list(graph.operators(Operator.CONV_2D, Operator.FULLY_CONNECTED))
    assert len(products) == 3
    assert all(graph.constant(int(tensor)) is not None for each in products for tensor in each.inputs[1:])
    left_over = (Operator.ADD, Operator.TRANSPOSE, Operator.READ_VARIABLE, Operator.BATCH_MATMUL, Operator.VAR_HANDLE)
    assert not list(graph.operators(*left_over))


def product() -> tuple[Graph, int]:
    graph = graph_of(2, 4)
    return graph, append(graph, Operator.BATCH_MATMUL, 0, numbers(4, 3), shape=(2, 3), options="BatchMatMul")


def then(graph: Graph, name: str, *inputs: Any) -> int:
    return append(graph, getattr(Operator, name.upper()), *inputs, shape=(2, 3), options="" if name == "Relu" else name)


def fused(graph: Graph) -> list[int]:
    """Fuse, check that the graph computes the same, and return the operators that are left."""
    expected = compute(graph, numbers(2, 4))
    fuse(graph)
    np.testing.assert_allclose(compute(graph, numbers(2, 4)), expected, atol=1e-5)
    return kinds(graph)


def test_a_bias_a_normalization_and_an_activation_become_one_dense_layer() -> None:
    graph, y = product()
    y = then(graph, "Sub", then(graph, "Add", numbers(3), y), np.full(1, 0.5, np.float32))
    then(graph, "Relu", then(graph, "Mul", y, np.array([2, -3, 0.5], np.float32)))
    assert fused(graph) == [Operator.FULLY_CONNECTED]


def test_addition_after_an_activation_is_not_fused() -> None:
    graph, y = product()
    then(graph, "Add", then(graph, "Relu", y), numbers(3))
    assert fused(graph) == [Operator.FULLY_CONNECTED, Operator.ADD]


def test_product_subtracted_from_a_constant_is_not_fused() -> None:
    graph, y = product()
    then(graph, "Sub", numbers(3), y)
    assert fused(graph) == [Operator.FULLY_CONNECTED, Operator.SUB]


@pytest.mark.parametrize("shape", [(2, 3), (2, 1)])
def test_a_constant_that_differs_by_example_is_not_a_bias(shape: tuple[int, ...]) -> None:
    graph, y = product()
    then(graph, "Add", y, numbers(*shape))
    assert fused(graph) == [Operator.FULLY_CONNECTED, Operator.ADD]


def test_result_with_a_second_consumer_is_not_fused() -> None:
    graph, y = product()
    then(graph, "Add", then(graph, "Relu", y), y)
    assert fused(graph) == [Operator.FULLY_CONNECTED, Operator.RELU, Operator.ADD]


@pytest.mark.parametrize(
    ("shape", "left"),
    [
        ((1, 2, 3, 5), [Operator.CONV_2D]),
        ((1, 3, 2, 5), [Operator.RESHAPE, Operator.FULLY_CONNECTED, Operator.RESHAPE]),
    ],
    ids=["same pixels", "other pixels"],
)
def test_per_pixel_matmul_is_converted_to_a_convolution(shape: tuple[int, ...], left: list[int]) -> None:
    graph, x = graph_of(1, 2, 3, 4), numbers(1, 2, 3, 4)
    pixels = append(graph, Operator.RESHAPE, 0, np.array([6, 4], np.int32), shape=(6, 4))
    y = append(graph, Operator.BATCH_MATMUL, pixels, numbers(4, 5), shape=(6, 5), options="BatchMatMul")
    append(graph, Operator.RESHAPE, y, np.array(shape, np.int32), shape=shape)
    fuse(graph)
    assert kinds(graph) == left
    np.testing.assert_allclose(compute(graph, x), (x @ numbers(4, 5)).reshape(shape), atol=1e-5)
