"""Gather and scatter operations whose indices may depend on the data."""

from __future__ import annotations

import math
from typing import Any

import tensorflow as tf

from fleetfed.models.builder.node import Node
from fleetfed.models.builder.rules.table import Gradient, backward, forward

Tensor = Any


@forward("LookupTableFindV2")
def look_up(node: Node) -> Tensor:
    """Emulate the lookup by comparing each input value with every table key, since a .tflite file has no tables."""
    table, keys, default = node.operation.inputs
    if tf.string in (keys.dtype, default.dtype):
        raise node.rejection("strings are not supported; encode them as numbers before they reach the model")
    with tf.init_scope():
        handle = node.replay.program.constants[table.name]
        table_keys, values = tf.raw_ops.LookupTableExportV2(
            table_handle=handle, Tkeys=keys.dtype, Tvalues=default.dtype
        )
    is_match = tf.cast(tf.equal(tf.expand_dims(node[1], -1), table_keys.numpy()), default.dtype)
    return node[2] + tf.reduce_sum(is_match * (values.numpy() - node[2]), -1)


@forward("DenseBincount")
def count(node: Node) -> Tensor:
    """Count the occurrences of each integer. With ``binary_output``, cap the counts at 1."""
    weights_shape = node.shapes[2]
    dtype = node.operation.outputs[0].dtype
    size = node.operation.inputs[1]
    # TensorFlow wraps the requested size in a Maximum or Minimum with the largest input value, so unwrap it.
    size = tf.get_static_value(size.op.inputs[0] if size.op.type in ("Maximum", "Minimum") else size)
    if size is None:
        raise node.rejection("the number of bins depends on the data")
    counts = tf.one_hot(node[0], int(size), dtype=dtype)
    if 0 not in weights_shape:
        counts *= tf.expand_dims(node[2], -1)
    total = tf.reduce_sum(counts, -2)
    return tf.minimum(total, 1) if node.attribute("binary_output") else total


@backward("GatherV2")
def gather_gradient(node: Node, grad: Tensor) -> list[Gradient]:
    """Sum the gradients of equal indices with SCATTER_ND. A product with one-hot rows takes 20 times longer."""
    shape = node.shapes[0]
    batch_axes = node.attribute("batch_dims")
    axis = int(node.constant(2)) % len(shape)
    batch, outer, size, inner = (
        math.prod(shape[:batch_axes]),
        math.prod(shape[batch_axes:axis]),
        shape[axis],
        math.prod(shape[axis + 1 :]),
    )

    def input_gradient() -> Tensor:
        indices = tf.reshape(tf.cast(node[1], tf.int32), [batch, -1])
        if batch > 1:
            indices = indices + tf.reshape(tf.range(batch) * size, [batch, 1])
        rows = grad
        if outer > 1:
            rows = tf.transpose(tf.reshape(grad, [batch, outer, -1, inner]), (0, 2, 1, 3))
        rows = tf.reshape(rows, [-1, outer * inner])
        total = tf.scatter_nd(tf.reshape(indices, [-1, 1]), rows, [batch * size, outer * inner])
        if outer > 1:
            total = tf.transpose(tf.reshape(total, [batch, size, outer, inner]), (0, 2, 1, 3))
        return tf.reshape(total, shape)

    return [input_gradient, None, None]


@backward("GatherNd")
def gather_nd_gradient(node: Node, grad: Tensor) -> list[Gradient]:
    return [lambda: tf.scatter_nd(tf.cast(node[1], tf.int32), grad, node.shapes[0]), None]


@backward("ScatterNd")
def scatter_nd_gradient(node: Node, grad: Tensor) -> list[Gradient]:
    return [None, lambda: tf.gather_nd(grad, node[0]), None]


@backward("UnsortedSegmentSum")
def segment_sum_gradient(node: Node, grad: Tensor) -> list[Gradient]:
    return [lambda: tf.gather(grad, node[1]), None, None]


@backward("TopKV2")
def top_k_gradient(node: Node, grad: Tensor, _: Tensor | None) -> list[Gradient]:
    """Scatter each value's gradient back to its index."""
    indices = node.replay.value(node.operation.outputs[1])
    return [tf.reduce_sum(tf.one_hot(indices, node.shapes[0][-1]) * tf.expand_dims(grad, -1), -2), None]
