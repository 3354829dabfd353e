"""Covers files that return an embedding."""

from typing import Any

import numpy as np
import pytest
from fleetfed_testing.deployed import imported, perceptron
from fleetfed_testing.small_graphs import append, numbers

from fleetfed.models.export.graph import Graph, Operator
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import Task


def normalized(size: int, *, is_fused: bool = True) -> Graph:
    graph, shape = perceptron(6, 9, size), (1, size)
    (x,) = graph.body.outputs
    if is_fused:
        append(graph, Operator.L2_NORMALIZATION, x, shape=shape, options="L2Norm")
        return graph
    squares = append(graph, Operator.MUL, x, x, shape=shape, options="Mul")
    total = append(graph, Operator.SUM, squares, np.array([1], np.int32), shape=(1,), options="Reducer")
    length = append(graph, Operator.SQRT, total, shape=(1,))
    floor = append(graph, Operator.MAXIMUM, length, np.array([1e-12], np.float32), shape=(1,))
    append(graph, Operator.DIV, x, floor, shape=shape, options="Div")
    return graph


@pytest.mark.parametrize("is_fused", [True, False])
@pytest.mark.parametrize(
    "options",
    [{}, {"y": np.arange(5)}, {"class_names": ["ann", "bob"]}, {"objective": "classification"}, {"add_classes": 1}],
    ids=lambda options: "".join(options),
)
def test_embedding_is_not_taken_for_classes(is_fused: bool, options: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=r"is an embedding: its 16 values .* --classes N"):
        imported(normalized(16, is_fused=is_fused), **options)


@pytest.mark.long
def test_both_remedies_work() -> None:
    assert imported(normalized(16), classes=3).card.classes == 3
    assert imported(normalized(16), objective="regression").card.task is Task.REGRESSION


def test_unit_vector_with_vectors_as_targets_or_few_values_is_a_regression() -> None:
    assert imported(normalized(16), y=numbers(5, 16)).card.task is Task.REGRESSION
    assert imported(normalized(3)).card.task is Task.REGRESSION


def test_other_product_is_not_an_embedding() -> None:
    graph = perceptron(6, 9, 16)
    (x,) = graph.body.outputs
    append(graph, Operator.MUL, x, append(graph, Operator.LOGISTIC, x, shape=(1, 16)), shape=(1, 16), options="Mul")
    assert imported(graph).card.task is Task.REGRESSION
