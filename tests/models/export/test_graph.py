"""Editing a parsed .tflite, and writing it again."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from fleetfed_testing.small_graphs import append, compute, graph_of, numbers, trained

from fleetfed.models.export.graph import Graph, Operator, constants, parse, write
from fleetfed.models.export.inference import inference_card, make_inference_file


@pytest.mark.long
def test_exported_constants_are_16_byte_aligned():
    data, card = trained("wrist")
    small = make_inference_file(data)
    assert all(slot.offset % 16 == 0 for slot in inference_card(small, card).tensors)


def test_write_drops_unreferenced_tensors_and_operator_codes() -> None:
    graph = graph_of(3)
    append(graph, Operator.MUL, 0, numbers(5000, 3), shape=(5000, 3), options="Mul")
    graph.remove(graph.body.operators)
    append(graph, Operator.ADD, 0, numbers(3), shape=(3,), options="Add")
    data = write(graph.model)
    again = Graph(parse(data), 0)
    assert (len(again.body.tensors), len(again.model.operatorCodes), len(data) < 1000) == (3, 1, True)
    assert compute(again, numbers(3)).tolist() == (2 * numbers(3)).tolist()


@pytest.mark.parametrize(
    ("values", "copies"),
    [(numbers(300), 1), (numbers(3), 2), (np.zeros(300, np.float32), 2)],
    ids=["large", "small", "zeros"],
)
def test_equal_constants_are_shared_unless_they_may_be_equal_by_chance(values: Any, copies: int) -> None:
    graph, y = graph_of(*values.shape), 0
    for _ in range(2):
        y = append(graph, Operator.ADD, y, values, shape=values.shape, options="Add")
    data = write(graph.model)
    assert [data[slot.offset : slot.end] for slot in constants(data)] == [values.tobytes()] * copies


def test_reader_returns_none_for_a_graph_output() -> None:
    graph = graph_of(3)
    first = append(graph, Operator.RELU, 0, shape=(3,))
    second = append(graph, Operator.RELU, first, shape=(3,))
    assert graph.reader(first) is graph.producers()[second]
    graph.body.outputs = [first, second]
    assert (graph.reader(first), graph.reader(second)) == (None, None)
