"""Convolutions as matrix products over gathered pixels, which both TFLite runtimes compute faster.

No delegate supports a convolution whose kernel changes. Images are (batch, height, width, channels), kernels (rows,
columns, channels, filters). A stride is folded into the channels first: each block of stride by stride pixels becomes
one pixel that holds the channels of the whole block. Images with few channels are gathered in whole windows instead.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import tensorflow as tf

from fleetfed.models.builder.rules.windows import Axis, covered_region

Tensor = Any

_MAX_CHANNELS_TO_GATHER_WINDOWS = 7
"""An image with at most this many channels, after folding, is gathered in whole windows."""


def convolve(x: Tensor, kernel: Tensor, axes: Sequence[Axis]) -> Tensor:
    """Convolve with one product for all rows of the kernel, whose results are shifted and added.

    Gathering whole windows would copy every pixel once more per kernel row, which is faster only for few channels.
    """
    if not is_folded(kernel.shape, axes):
        product = tf.matmul(_windows(x, axes), tf.reshape(kernel, [-1, kernel.shape[3]]), transpose_a=True)
        return tf.reshape(product, [-1, *(axis.count for axis in axes), kernel.shape[3]])
    x = _folded_image(x, axes)
    kernel = _folded_kernel(kernel, axes)
    rows, columns, channels, filters = kernel.shape
    height, width = x.shape[1] - rows + 1, x.shape[2] - columns + 1
    kernel = tf.transpose(tf.reshape(kernel, [rows, columns * channels, filters]), (1, 0, 2))
    pixels = tf.reshape(_gather_columns(x, range(columns)), [-1, columns * channels])
    product = tf.matmul(pixels, tf.reshape(kernel, [columns * channels, rows * filters]))
    product = tf.reshape(product, [-1, x.shape[1] * width, rows * filters])
    first, *others = (
        product[:, row * width : (row + height) * width, row * filters : (row + 1) * filters] for row in range(rows)
    )
    return tf.reshape(sum(others, first), [-1, height, width, filters])


def is_folded(kernel: Sequence[int], axes: Sequence[Axis]) -> bool:
    """Return whether strides are folded, and pixels gathered along one axis only.

    Strides longer than the kernel are not folded, because that would waste work on pixels that no window covers.
    """
    channels = kernel[2] * math.prod(axis.stride for axis in axes)
    return channels > _MAX_CHANNELS_TO_GATHER_WINDOWS and all(axis.stride <= axis.size for axis in axes)


def image_gradient(grad: Tensor, kernel: Tensor, axes: Sequence[Axis]) -> Tensor:
    """Return the gradient of the image in `convolve`, for strides that are folded."""
    if _has_few_filters(kernel.shape, axes):
        return convolve(grad, _flip_kernel(kernel), _backward_axes(axes))
    if any(axis.stride > 1 for axis in axes):
        folded = [Axis(a.count + _blocks(a) - 1, _blocks(a), 1, a.count, 0) for a in axes]
        image = _unfolded(image_gradient(grad, _folded_kernel(kernel, axes), folded), axes)
        return _crop_to_image(image, axes)
    rows, columns, channels, filters = kernel.shape
    (down, right), height = axes, grad.shape[1]
    before = columns - 1 - right.before
    grad = tf.pad(grad, [(0, 0), (0, 0), (before, right.length + columns - 1 - before - grad.shape[2]), (0, 0)])
    pixels = tf.reshape(_gather_columns(grad, range(columns)[::-1]), [-1, columns * filters])
    product = tf.matmul(pixels, tf.reshape(tf.transpose(kernel, (1, 3, 0, 2)), [-1, rows * channels]))
    product = tf.reshape(product, [-1, height * right.length, rows * channels])
    first, *others = (
        tf.pad(
            product[:, :, row * channels : (row + 1) * channels],
            [(0, 0), (row * right.length, (rows - 1 - row) * right.length), (0, 0)],
        )
        for row in range(rows)
    )
    image = tf.reshape(sum(others, first), [-1, height + rows - 1, right.length, channels])
    return image[:, down.before : down.before + down.length] if image.shape[1] != down.length else image


def kernel_gradient(x: Tensor, grad: Tensor, axes: Sequence[Axis]) -> Tensor:
    """Return the kernel's gradient as one product. Columns are gathered from the image, and rows from ``grad``."""
    kernel = [*(axis.size for axis in axes), x.shape[3], grad.shape[3]]
    if not is_folded(kernel, axes):
        return tf.reshape(tf.matmul(_windows(x, axes), tf.reshape(grad, [-1, grad.shape[3]])), kernel)
    if _has_few_filters(kernel, axes):
        return _flip_kernel(kernel_gradient(grad, x, _backward_axes(axes)))
    x = _folded_image(x, axes)
    _, height, width, filters = grad.shape
    rows = x.shape[1] - height + 1
    columns = x.shape[2] - width + 1
    channels = x.shape[3]
    pixels = tf.reshape(_gather_columns(x, range(columns)), [-1, columns * channels])
    if rows > 1:
        grad = tf.pad(grad, [(0, 0), (rows - 1, rows - 1), (0, 0), (0, 0)])
        grad = tf.concat([grad[:, row : row + x.shape[1]] for row in range(rows - 1, -1, -1)], 3)
    gradient = tf.matmul(pixels, tf.reshape(grad, [-1, rows * filters]), transpose_a=True)
    gradient = tf.transpose(tf.reshape(gradient, [columns, channels, rows, filters]), (2, 0, 1, 3))
    if all(axis.stride == 1 for axis in axes):
        return gradient
    gradient = _unfolded(tf.reshape(gradient, [1, rows, columns, channels * filters]), axes)
    down, right = axes
    return tf.reshape(gradient[:, : down.size, : right.size], [down.size, right.size, -1, filters])


def _has_few_filters(kernel: Sequence[int], axes: Sequence[Axis]) -> bool:
    """Return whether it is faster to gather the output's gradient in whole windows than the image."""
    return kernel[3] <= _MAX_CHANNELS_TO_GATHER_WINDOWS and all(axis.stride == 1 for axis in axes)


def _backward_axes(axes: Sequence[Axis]) -> list[Axis]:
    """Return the windows on the convolved image that cover the outputs to which each input pixel contributed."""
    return [Axis(axis.count, axis.size, 1, axis.length, axis.size - 1 - axis.before) for axis in axes]


def _flip_kernel(kernel: Tensor) -> Tensor:
    """Flip a kernel for the backward pass. Two axes are merged, because tflite-runtime 2.14 reverses only one."""
    rows, columns, channels, filters = kernel.shape
    kernel = tf.transpose(tf.reverse(tf.reshape(kernel, [-1, channels, filters]), [0]), (0, 2, 1))
    return tf.reshape(kernel, [rows, columns, filters, channels])


def _windows(x: Tensor, axes: Sequence[Axis]) -> Tensor:
    """Gather the pixels of each window.

    Returns:
        Shape (rows * columns * channels, batch * height * width). This layout copies image rows, not single pixels.
    """
    x = tf.transpose(covered_region(x, axes), (3, 0, 1, 2))
    down, right = (
        [slice(offset, offset + axis.span - axis.size + 1, axis.stride) for offset in range(axis.size)] for axis in axes
    )
    x = tf.concat([x[..., column] for column in right], 0)
    x = tf.concat([x[:, :, row] for row in down], 0)
    return tf.reshape(x, [x.shape[0], -1])


def _gather_columns(x: Tensor, offsets: Sequence[int]) -> Tensor:
    """Concatenate the channels of the pixels at these offsets to the right of each pixel, in that order.

    Returns:
        Shape (batch * height, width, offsets * channels).
    """
    width = x.shape[2] - len(offsets) + 1
    x = tf.reshape(x, [-1, *x.shape[2:]])
    return tf.concat([x[:, offset : offset + width] for offset in offsets], 2) if len(offsets) > 1 else x


def _blocks(axis: Axis) -> int:
    """Return how many blocks, each as long as the stride, a window touches."""
    return -(-axis.size // axis.stride)


def _folded_image(x: Tensor, axes: Sequence[Axis]) -> Tensor:
    """Return the part of an image that the windows cover, with one pixel per block."""
    return _folded(covered_region(x, [replace(axis, size=_blocks(axis) * axis.stride) for axis in axes]), axes)


def _folded_kernel(kernel: Tensor, axes: Sequence[Axis]) -> Tensor:
    """Return the kernel for a folded image, padded with zeros to whole blocks."""
    if all(axis.stride == 1 for axis in axes):
        return kernel
    *_, channels, filters = kernel.shape
    missing = [(0, _blocks(axis) * axis.stride - axis.size) for axis in axes]
    if any(map(any, missing)):
        kernel = tf.pad(kernel, [*missing, (0, 0), (0, 0)])
    folded = _folded(tf.reshape(kernel, [1, *kernel.shape[:2], channels * filters]), axes)
    return tf.reshape(folded, [*folded.shape[1:3], -1, filters])


def _folded(x: Tensor, axes: Sequence[Axis]) -> Tensor:
    """Merge each block into one pixel, using only operations with four axes."""
    (down, right), (height, width, channels) = (axis.stride for axis in axes), x.shape[1:]
    if down > 1:
        x = tf.transpose(tf.reshape(x, [-1, down, width // right, right * channels]), (0, 2, 1, 3))
    return tf.reshape(x, [-1, height // down, width // right, down * right * channels]) if down * right > 1 else x


def _unfolded(x: Tensor, axes: Sequence[Axis]) -> Tensor:
    """Return the inverse of `_folded`."""
    (down, right), (height, width, channels) = (axis.stride for axis in axes), x.shape[1:]
    if down > 1:
        x = tf.transpose(tf.reshape(x, [-1, width, down, channels // down]), (0, 2, 1, 3))
    return tf.reshape(x, [-1, height * down, width * right, channels // (down * right)])


def _crop_to_image(x: Tensor, axes: Sequence[Axis]) -> Tensor:
    """Turn the covered region's gradient into the image's: drop the padding, and use 0 for uncovered pixels."""
    pads = [(0, max(axis.before + axis.length - size, 0)) for axis, size in zip(axes, x.shape[1:3], strict=True)]
    if any(map(any, pads)):
        x = tf.pad(x, [(0, 0), *pads, (0, 0)])
    down, right = (slice(axis.before, axis.before + axis.length) for axis in axes)
    return x[:, down, right]
