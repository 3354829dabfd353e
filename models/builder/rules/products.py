"""Matrix products."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import tensorflow as tf

from fleetfed.models.builder.node import Node
from fleetfed.models.builder.rules.arithmetic import unbroadcast
from fleetfed.models.builder.rules.table import Gradient, backward, forward

Tensor = Any


def transposed(x: Tensor) -> Tensor:
    """Transpose a matrix that changes, for the right side of a product.

    It happens in two halves: of a product with a plain `transpose` the converter makes a FULLY_CONNECTED, which no
    delegate supports with weights that change, and which takes two to seven times as long.
    """
    half = x.shape[1] // 2
    return tf.concat([tf.transpose(x[:, :half]), tf.transpose(x[:, half:])], 0) if half else tf.reshape(x, [1, -1])


@forward("MatMul")
def matmul(node: Node) -> Tensor:
    """Multiply by the parts of a large kernel one after another, so that only one of them is in memory."""
    parts = node.parts(1)
    if not parts:
        options = {name: node.attribute(name) for name in ("transpose_a", "transpose_b")}
        return tf.matmul(node[0], node[1], **options)
    x = node[0]
    total = None
    for read, first, last in parts:
        with tf.control_dependencies([x if total is None else total]):
            product = tf.matmul(x[:, first:last], read())
            total = product if total is None else product + total
    return total


@backward("MatMul")
def matmul_gradient(node: Node, flow: Tensor) -> list[Gradient]:
    left, right = node.attribute("transpose_a"), node.attribute("transpose_b")
    parts = node.parts(1)
    if not parts:
        return _product_gradient(node, flow, left, right)

    def of_input() -> Tensor:
        pieces: list[Tensor] = []
        columns = transposed(flow)
        for read, _, _ in parts:
            with tf.control_dependencies(pieces[-1:]):
                pieces.append(tf.matmul(read(), columns))
        return tf.transpose(tf.concat(pieces, 0))

    def of_rows(first: int, last: int) -> Tensor:
        return tf.matmul(node[0][:, first:last], flow, transpose_a=True)

    return [of_input, [lambda first=first, last=last: of_rows(first, last) for _, first, last in parts]]


def _multiplied(x: Tensor, y: Tensor, left: bool, right: bool) -> Tensor:
    """Return a product of stacks of matrices, transposed first where that is asked for.

    With a transposed left side and one matrix of the right side for many of the left, tflite-runtime 2.14 takes the
    wrong ones: so that one is repeated. By TILE, as the converter would leave out a BROADCAST_TO.
    """
    if left and x.shape[:-2] != y.shape[:-2]:
        batch = tf.broadcast_static_shape(x.shape[:-2], y.shape[:-2])
        x, y = (_repeated(side, batch) for side in (x, y))
    return tf.matmul(x, y, transpose_a=left, transpose_b=right)


def _repeated(x: Tensor, batch: Sequence[int]) -> Tensor:
    own = [1] * (len(batch) + 2 - len(x.shape)) + list(x.shape)
    times = [whole // size for whole, size in zip(batch, own, strict=False)]
    return tf.tile(tf.reshape(x, own), [*times, 1, 1])


@forward("BatchMatMulV2")
def batch_matmul(node: Node) -> Tensor:
    return _multiplied(node[0], node[1], node.attribute("adj_x"), node.attribute("adj_y"))


@backward("BatchMatMulV2")
def batch_matmul_gradient(node: Node, flow: Tensor) -> list[Gradient]:
    left, right = _product_gradient(node, flow, node.attribute("adj_x"), node.attribute("adj_y"))
    return [lambda: unbroadcast(left(), node.shapes[0]), lambda: unbroadcast(right(), node.shapes[1])]


def _product_gradient(node: Node, flow: Tensor, left: bool, right: bool) -> list[Gradient]:
    """Return the gradients of a product whose inputs may each be transposed first."""

    def of_left() -> Tensor:
        if left:
            return _multiplied(node[1], flow, right, True)
        if not right and len(node.shapes[1]) == 2:
            return tf.matmul(flow, transposed(node[1]))
        return _multiplied(flow, node[1], False, not right)

    def of_right() -> Tensor:
        if right:
            return _multiplied(flow, node[0], True, left)
        return _multiplied(node[0], flow, not left, False)

    return [of_left, of_right]
