"""Sums, means and extrema over axes; softmax and the losses built on it."""

from __future__ import annotations

import math
from typing import Any

import tensorflow as tf

from fleetfed.models.builder.node import Node
from fleetfed.models.builder.rules.arithmetic import broadcast_reduced, reduce
from fleetfed.models.builder.rules.table import Gradient, backward, forward

Tensor = Any


def _axes(node: Node) -> tuple[list[int], list[int]]:
    """Return the axes that are reduced, and the input's shape with 1 for each of them."""
    axes = sorted({int(axis) % len(node.shapes[0]) for axis in node.constant(1).reshape(-1)})
    return axes, [1 if axis in axes else size for axis, size in enumerate(node.shapes[0])]


@forward("Sum")
def sum_(node: Node) -> Tensor:
    """Sum over axes. A sum over examples becomes the real examples' mean times the batch size.

    Penalties divide such a sum by the batch size, so the padding of a short batch then has no effect.
    """
    axes, _ = _axes(node)
    mask = _examples_mask(node, axes)
    x = node[0] if mask is None else node[0] * (mask * float(node.shapes[0][0]))
    return reduce(tf.reduce_sum, x, axes, keepdims=node.attribute("keep_dims"))


@backward("Sum")
def sum_gradient(node: Node, grad: Tensor) -> list[Gradient]:
    axes, reduced_shape = _axes(node)
    mask = _examples_mask(node, axes)
    if mask is not None:
        reduced_shape[0] = node.shapes[0][0]
        grad = tf.reshape(grad, [1, *reduced_shape[1:]]) * (mask * float(reduced_shape[0]))
    return [broadcast_reduced(grad, reduced_shape, node.shapes[0]), None]


@backward("Cumsum")
def cumsum_gradient(node: Node, grad: Tensor) -> list[Gradient]:
    options = {"exclusive": node.attribute("exclusive"), "reverse": not node.attribute("reverse")}
    return [tf.cumsum(grad, int(node.constant(1)), **options), None]


def _examples_mask(node: Node, axes: list[int]) -> Tensor | None:
    """Return each example's weight in a mean over examples, shape (batch, 1, ...), or None for other reductions."""
    replay = node.replay
    x = node.operation.inputs[0]
    if replay.mask is None or 0 not in axes or not x.dtype.is_floating or x.name not in replay.program.batched:
        return None
    return tf.reshape(replay.mask, [-1] + [1] * (len(node.shapes[0]) - 1))


@forward("Mean")
def mean(node: Node) -> Tensor:
    """Take the mean over the real examples only, excluding the padding of a short batch."""
    axes, _ = _axes(node)
    mask = _examples_mask(node, axes)
    if mask is None:
        return reduce(tf.reduce_mean, node[0], axes, keepdims=node.attribute("keep_dims"))
    x = reduce(tf.reduce_mean, node[0], axes[1:]) if axes[1:] else node[0]
    return tf.reshape(tf.reduce_sum(x * mask, 0), node.operation.outputs[0].shape)


@backward("Mean")
def mean_gradient(node: Node, grad: Tensor) -> list[Gradient]:
    axes, reduced_shape = _axes(node)
    mask = _examples_mask(node, axes)
    share = 1.0 / math.prod(node.shapes[0][axis] for axis in axes)
    if mask is not None:
        grad = tf.reshape(grad, reduced_shape) * mask
        reduced_shape[0] = node.shapes[0][0]
        share *= reduced_shape[0]
    return [broadcast_reduced(grad * share, reduced_shape, node.shapes[0]), None]


@backward("Max", "Min")
def max_gradient(node: Node, grad: Tensor) -> list[Gradient]:
    axes, reduced_shape = _axes(node)
    hit = tf.cast(tf.equal(node[0], tf.reshape(node.output, reduced_shape)), grad.dtype)
    return [hit * (tf.reshape(grad, reduced_shape) / tf.reduce_sum(hit, axes, keepdims=True)), None]


@backward("Softmax")
def softmax_gradient(node: Node, grad: Tensor) -> Tensor:
    output = node.output
    return (grad - tf.reduce_sum(grad * output, -1, keepdims=True)) * output


@backward("LogSoftmax")
def log_softmax_gradient(node: Node, grad: Tensor) -> Tensor:
    return grad - tf.reduce_sum(grad, -1, keepdims=True) * tf.exp(node.output)


@forward("SparseSoftmaxCrossEntropyWithLogits", "SoftmaxCrossEntropyWithLogits")
def cross_entropy(node: Node) -> list[Tensor | None]:
    """Return each example's loss. TensorFlow's second output, its gradient, is computed in the backward pass."""
    return [-tf.reduce_sum(_targets(node) * tf.nn.log_softmax(node[0]), -1), None]


@backward("SparseSoftmaxCrossEntropyWithLogits", "SoftmaxCrossEntropyWithLogits")
def cross_entropy_gradient(node: Node, grad: Tensor, _: Tensor | None) -> list[Gradient]:
    return [(tf.nn.softmax(node[0]) - _targets(node)) * tf.expand_dims(grad, -1), None]


def _targets(node: Node) -> Tensor:
    if not node.type.startswith("Sparse"):
        return node[1]
    # TensorFlow loses track of the number of classes if an image has a class per pixel and the batch size is dynamic.
    return tf.one_hot(node[1], node.shapes[0][-1] or tf.shape(node[0])[-1])
