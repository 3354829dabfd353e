"""What a rule can read from an operation."""

from __future__ import annotations

from typing import Any

import pytest
from fleetfed_testing.gradient_cases import MARKS, tf

from fleetfed.models.assembly.problems import UnsupportedOperationError
from fleetfed.models.builder.node import Node
from fleetfed.models.builder.replay import Replay
from fleetfed.models.builder.trace import Program

pytestmark = MARKS


def node_of(function: Any, shape: tuple[int, ...], weights: Any = (), **options: Any) -> Node:
    """Return the node of the operation that computes a function's result."""
    program = Program(lambda x: [function(x)], weights, [tf.TensorSpec(shape)])
    (last,) = (operation for operation in program.operations[::-1][:2] if operation.type != "Identity")
    return Node(Replay(program, weights.__getitem__, **options), last)


def test_shapes_and_attributes_are_plain_python_values() -> None:
    node = node_of(lambda x: tf.nn.max_pool2d(x, 2, 2, "SAME"), (1, 4, 6, 3))
    assert (node.type, node.shapes) == ("MaxPool", [(1, 4, 6, 3)])
    assert (node.attribute("padding"), node.attribute("strides")) == ("SAME", [1, 2, 2, 1])


def test_a_constant_is_computed_if_tensorflow_does_not_fold_it() -> None:
    node = node_of(lambda x: x * tf.sqrt(tf.constant([4.0, 9.0])), (2,))
    assert tf.get_static_value(node.operation.inputs[1]) is None
    assert node.constant(1) == pytest.approx([2.0, 3.0])


def test_a_value_that_depends_on_the_data_is_not_a_constant() -> None:
    node = node_of(lambda x: tf.gather(x, tf.argmax(x)), (2,))
    with pytest.raises(UnsupportedOperationError, match=r"GatherV2.*depends on the data"):
        node.constant(1)


def test_node_reports_split_parts_only_for_weight_inputs() -> None:
    kernel = tf.Variable(tf.ones((2, 2)))
    parts = [(lambda: kernel[:1], 0, 1), (lambda: kernel[1:], 1, 2)]
    node = node_of(lambda x: x @ kernel, (3, 2), [kernel], split=lambda _: parts)
    assert (node.parts(0), node.parts(1)) == ([], parts)
