"""Operations that call other functions: branches, recurrent layers and TensorFlow's internal functions."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import tensorflow as tf

from fleetfed.models.builder.node import Node
from fleetfed.models.builder.recurrent import Scan
from fleetfed.models.builder.rules import scans
from fleetfed.models.builder.rules.inline import inline_backward, inline_forward
from fleetfed.models.builder.rules.table import Gradient, backward, forward
from fleetfed.models.builder.trace import Program

Tensor = Any


@forward("PartitionedCall", "StatefulPartitionedCall")
def call(node: Node) -> list[Tensor]:
    scan = _scan(node)
    return inline_forward(node, _called(node, "f"), node.inputs) if scan is None else scans.forward(scan, node)


@backward("PartitionedCall", "StatefulPartitionedCall")
def call_gradient(node: Node, *grads: Tensor | None) -> list[Gradient]:
    scan = _scan(node)
    return (
        inline_backward(node, _called(node, "f"), node.inputs, grads)
        if scan is None
        else scans.backward(scan, node, grads)
    )


@forward("If", "StatelessIf")
def if_(node: Node) -> list[Tensor]:
    """Compute both branches and select. A real branch would be a subgraph, which keeps no values for gradients."""
    _, *inputs = node.inputs
    return _choose(node, *(inline_forward(node, program, inputs) for program in _branches(node)))


@backward("If", "StatelessIf")
def if_gradient(node: Node, *grads: Tensor | None) -> list[Gradient]:
    _, *inputs = node.inputs
    return [None, *_choose(node, *(inline_backward(node, program, inputs, grads) for program in _branches(node)))]


@forward("While", "StatelessWhile")
def while_(node: Node) -> list[Tensor]:
    """Run one of the model's own loops. No gradient flows through it."""
    condition = _called(node, "cond")
    body = _called(node, "body")
    outputs: list[Tensor] = tf.while_loop(
        lambda *values: inline_forward(node, condition, values)[0],
        lambda *values: inline_forward(node, body, values),
        node.inputs,
    )
    return outputs


def _choose(node: Node, then: Sequence[Tensor], otherwise: Sequence[Tensor]) -> list[Tensor]:
    return [a if a is b or a is None else tf.where(node[0], a, b) for a, b in zip(then, otherwise, strict=True)]


def _branches(node: Node) -> list[Program]:
    return [_called(node, "then_branch"), _called(node, "else_branch")]


def _called(node: Node, function: str) -> Program:
    if any(tensor.dtype == tf.resource for tensor in node.operation.inputs):
        raise node.rejection("a nested function in the model must not have its own variables")
    return node.replay.program.called(node.attribute(function).name)


def _scan(node: Node) -> Scan | None:
    """Return the recurrent layer that a call represents, or None."""
    return node.replay.program.scans.get(node.attribute("f").name)
