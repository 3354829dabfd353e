"""Pooling over windows of (batch, height, width, channels)."""

from __future__ import annotations

import math
from typing import Any

import tensorflow as tf

from fleetfed.models.builder.node import Node
from fleetfed.models.builder.rules.table import backward
from fleetfed.models.builder.rules.windows import Axis, dilate_and_pad, windows

Tensor = Any


@backward("AvgPool")
def avg_pool_gradient(node: Node, grad: Tensor) -> Tensor:
    _, height, width, channels = node.shapes[0]
    size = node.attribute("ksize")[1:3]
    axes = down, right = windows(node, (height, width), size)
    grad = grad * _shares(down, right)
    if all(axis.stride == axis.size and axis.span <= axis.length for axis in axes):
        # The windows do not overlap, so repeat each value over its window.
        grad = tf.tile(tf.reshape(grad, [-1, 1, channels]), [1, right.size, 1])
        grad = tf.tile(tf.reshape(grad, [-1, 1, right.span * channels]), [1, down.size, 1])
        grad = tf.reshape(grad, [-1, down.span, right.span, channels])
        uncovered = (0, height - down.span), (0, width - right.span)
        return tf.pad(grad, [(0, 0), *uncovered, (0, 0)]) if any(map(any, uncovered)) else grad
    return tf.nn.avg_pool2d(dilate_and_pad(grad, axes), size, 1, "VALID") * float(size[0] * size[1])


def _shares(down: Axis, right: Axis) -> Tensor:
    """Return each pixel's weight in its window's mean. Padding does not count."""

    def pixels(axis: Axis) -> list[int]:
        starts = [index * axis.stride - axis.before for index in range(axis.count)]
        return [min(start + axis.size, axis.length) - max(start, 0) for start in starts]

    heights = pixels(down)
    widths = pixels(right)
    if len(set(heights)) == 1 and len(set(widths)) == 1:
        return tf.constant(1.0 / (heights[0] * widths[0]))
    shares = []
    for height in heights:
        shares.append([[1.0 / (height * width)] for width in widths])
    return tf.constant(shares)


@backward("MaxPool")
def max_pool_gradient(node: Node, grad: Tensor) -> Tensor:
    """Give each window's gradient to its first maximum, as TensorFlow does.

    Each position within a window is handled separately. The strides become separate axes, so that each position is a
    plain slice that is copied in runs. All positions within one stride are then joined into a whole image.
    """
    batch, height, width, channels = node.shapes[0]
    down, right = windows(node, (height, width), node.attribute("ksize")[1:3])
    tall = math.ceil(down.span / down.stride) * down.stride
    wide = math.ceil(right.span / right.stride) * right.stride
    x = node[0]
    maximum = node.output
    extra_rows = max(tall - down.before - height, 0)
    extra_columns = max(wide - right.before - width, 0)
    x = _padded(x, (down.before, extra_rows), (right.before, extra_columns), value=-3.4e38)
    if tuple(x.shape[1:3]) != (tall, wide):
        x = x[:, :tall, :wide]
    x = tf.reshape(x, [batch, tall // down.stride, down.stride, wide // right.stride, right.stride * channels])
    unclaimed: Tensor = None  # 1 for each window whose maximum has not been found yet

    def gradient_at(row: int, column: int) -> Tensor:
        """Return the gradient of the windows whose first maximum is at this position."""
        nonlocal unclaimed
        begin = [0, row // down.stride, row % down.stride, column // right.stride, column % right.stride * channels]
        view = tf.slice(x, begin, [batch, down.count, 1, right.count, channels])
        hit = tf.cast(tf.equal(tf.reshape(view, maximum.shape), maximum), tf.float32)
        if unclaimed is None:
            unclaimed = 1.0 - hit
        else:
            hit = hit * unclaimed
            unclaimed = unclaimed - hit
        return hit * grad

    total: Tensor = None
    for top in range(0, down.size, down.stride):
        for left in range(0, right.size, right.stride):
            rows = range(top, min(top + down.stride, down.size))
            columns = range(left, min(left + right.stride, right.size))
            lines = []
            for row in rows:
                cells = [gradient_at(row, column) for column in columns]
                lines.append(_joined(cells, right.stride))
            block = _joined([tf.reshape(line, [batch, down.count, 1, -1]) for line in lines], down.stride, 2)
            block = tf.reshape(block, [batch, down.count * down.stride, right.count * right.stride, channels])
            block = _padded(block, (top, tall - top - block.shape[1]), (left, wide - left - block.shape[2]))
            total = block if total is None else total + block
    if (tall, wide) != (height, width):
        total = total[:, down.before : down.before + height, right.before : right.before + width]
    return _padded(total, (0, height - total.shape[1]), (0, width - total.shape[2]))


def _padded(images: Tensor, rows: tuple[int, int], columns: tuple[int, int], value: float = 0) -> Tensor:
    """Pad images before and after their rows and columns. Without any padding, this adds no operation."""
    if not any(rows) and not any(columns):
        return images
    return tf.pad(images, [(0, 0), rows, columns, (0, 0)], constant_values=value)


def _joined(parts: list[Tensor], count: int, axis: int = 3) -> Tensor:
    """Join parts along an axis, and pad to ``count`` parts. Concatenating zeros would add constants to the file."""
    joined = tf.concat(parts, axis) if len(parts) > 1 else parts[0]
    missing = (count - len(parts)) * parts[0].shape[axis]
    return tf.pad(joined, [(0, missing if i == axis else 0) for i in range(4)]) if missing else joined
