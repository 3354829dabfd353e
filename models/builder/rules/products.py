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
    """Transpose a non-constant matrix, for the right side of a product.

    It is transposed in two halves, because the converter turns a product with a plain `transpose` into a
    FULLY_CONNECTED. No delegate supports that operator with non-constant weights, and it takes two to seven times as
    long.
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
def matmul_gradient(node: Node, grad: Tensor) -> list[Gradient]:
    transpose_left, transpose_right = node.attribute("transpose_a"), node.attribute("transpose_b")
    parts = node.parts(1)
    if not parts:
        return _product_gradient(node, grad, transpose_left, transpose_right)

    def input_gradient() -> Tensor:
        pieces: list[Tensor] = []
        columns = transposed(grad)
        for read, _, _ in parts:
            with tf.control_dependencies(pieces[-1:]):
                pieces.append(tf.matmul(read(), columns))
        return tf.transpose(tf.concat(pieces, 0))

    def rows_gradient(first: int, last: int) -> Tensor:
        return tf.matmul(node[0][:, first:last], grad, transpose_a=True)

    return [input_gradient, [lambda first=first, last=last: rows_gradient(first, last) for _, first, last in parts]]


def _batch_product(x: Tensor, y: Tensor, transpose_left: bool, transpose_right: bool) -> Tensor:
    """Multiply two stacks of matrices, each of which may be transposed first.

    If the left side is transposed and the right side is broadcast, tflite-runtime 2.14 multiplies the wrong matrices.
    So the broadcast side is repeated explicitly. That uses TILE, because the converter would remove a BROADCAST_TO.
    """
    if transpose_left and x.shape[:-2] != y.shape[:-2]:
        batch = tf.broadcast_static_shape(x.shape[:-2], y.shape[:-2])
        x, y = (_repeated(side, batch) for side in (x, y))
    return tf.matmul(x, y, transpose_a=transpose_left, transpose_b=transpose_right)


def _repeated(x: Tensor, batch: Sequence[int]) -> Tensor:
    padded_shape = [1] * (len(batch) + 2 - len(x.shape)) + list(x.shape)
    times = [batch_size // size for batch_size, size in zip(batch, padded_shape, strict=False)]
    return tf.tile(tf.reshape(x, padded_shape), [*times, 1, 1])


@forward("BatchMatMulV2")
def batch_matmul(node: Node) -> Tensor:
    return _batch_product(node[0], node[1], node.attribute("adj_x"), node.attribute("adj_y"))


@backward("BatchMatMulV2")
def batch_matmul_gradient(node: Node, grad: Tensor) -> list[Gradient]:
    left, right = _product_gradient(node, grad, node.attribute("adj_x"), node.attribute("adj_y"))
    return [lambda: unbroadcast(left(), node.shapes[0]), lambda: unbroadcast(right(), node.shapes[1])]


def _product_gradient(node: Node, grad: Tensor, transpose_left: bool, transpose_right: bool) -> list[Gradient]:
    """Return the gradients of a product whose inputs may each be transposed first."""

    def left_gradient() -> Tensor:
        if transpose_left:
            return _batch_product(node[1], grad, transpose_right, True)
        if not transpose_right and len(node.shapes[1]) == 2:
            return tf.matmul(grad, transposed(node[1]))
        return _batch_product(grad, node[1], False, not transpose_right)

    def right_gradient() -> Tensor:
        if transpose_right:
            return _batch_product(grad, node[0], True, transpose_left)
        return _batch_product(node[0], grad, not transpose_left, False)

    return [left_gradient, right_gradient]
