"""Image resizing.

All of these operations are linear in the height and in the width, so each is a product with two matrices. The matrices
are obtained by applying the operation to unit vectors.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import tensorflow as tf

from fleetfed.models.builder.node import Node
from fleetfed.models.builder.rules.table import Gradient, backward, forward

Tensor = Any


def _matrices(node: Node) -> list[Any]:
    """Return float32 matrices of shape (new length, old length), for the height and for the width."""
    _, height, width, _ = node.shapes[0]
    tall, wide = (int(size) for size in node.constant(1))
    options = {name: node.attribute(name) for name in _ATTRIBUTES_BY_OPERATION[node.type]}
    matrices = []
    for axis, (before, after) in enumerate(((height, tall), (width, wide))):
        transform = [np.ones(2, np.float32), np.zeros(2, np.float32)]
        if node.type == "ScaleAndTranslate":
            transform[0][0], transform[1][0] = node.constant(2)[axis], node.constant(3)[axis]
            options |= dict(zip(("scale", "translation"), transform, strict=True))
        with tf.init_scope():
            images = tf.eye(before)[:, :, None, None]
            resized = getattr(tf.raw_ops, node.type)(images=images, size=(after, 1), **options)
            matrices.append(resized.numpy()[:, :, 0, 0].T)
    return matrices


_ATTRIBUTES_BY_OPERATION = {
    **dict.fromkeys(
        ("ResizeBilinear", "ResizeNearestNeighbor", "ResizeBicubic"), ("align_corners", "half_pixel_centers")
    ),
    "ScaleAndTranslate": ("kernel_type", "antialias"),
}


@forward("ResizeBicubic", "ScaleAndTranslate")
def resize(node: Node) -> Tensor:
    """Resize with matrix products, because these operations have no builtin."""
    return _resize_with_matrices(node[0], *_matrices(node))


@backward("ResizeBilinear", "ResizeNearestNeighbor", "ResizeBicubic", "ScaleAndTranslate")
def resize_gradient(node: Node, grad: Tensor) -> list[Gradient]:
    down, right = _matrices(node)
    return [_resize_with_matrices(grad, down.T, right.T), *[None] * (len(node.shapes) - 1)]


def _resize_with_matrices(x: Tensor, down: Any, right: Any) -> Tensor:
    """Multiply images of shape (batch, height, width, channels) along the width and the height."""
    _, height, _, channels = x.shape
    x = tf.matmul(tf.constant(right), x)
    x = tf.matmul(tf.constant(down), tf.reshape(x, [-1, height, len(right) * channels]))
    return tf.reshape(x, [-1, len(down), len(right), channels])
