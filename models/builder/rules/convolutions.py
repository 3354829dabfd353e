"""Convolutions. Images are (batch, height, width, channels)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import tensorflow as tf

from fleetfed.models.builder.node import Node
from fleetfed.models.builder.rules import gathering
from fleetfed.models.builder.rules.products import transposed
from fleetfed.models.builder.rules.shapes import dilate
from fleetfed.models.builder.rules.table import Gradient, backward, forward
from fleetfed.models.builder.rules.windows import covered_region, dilate_and_pad, windows

Tensor = Any

_MAX_DEPTHWISE_CHANNELS = 4832
"""Both TFLite runtimes hang on a depthwise convolution with non-constant weights and more channels than this."""


def _is_pointwise(node: Node) -> bool:
    """Return whether a convolution is 1x1, and so a matrix product, for which XNNPACK allows trainable weights."""
    image, kernel = node.shapes
    return kernel[:2] == (1, 1) and kernel[2] == image[3]


def _reject_dilation(node: Node) -> None:
    """Reject dilation. The supported form, which Keras writes, wraps a plain convolution in SPACE_TO_BATCH_ND."""
    if set(node.attribute("dilations")) != {1}:
        raise node.rejection("this kind of dilated convolution is not supported")


def _split(x: Tensor, groups: int) -> list[Tensor]:
    return list(tf.split(x, groups, 3)) if groups > 1 else [x]


def _joined(parts: Sequence[Tensor]) -> Tensor:
    return tf.concat(parts, 3) if len(parts) > 1 else parts[0]


def _is_learned(node: Node) -> bool:
    """Return whether the kernel changes.

    XNNPACK supports only convolutions with a constant kernel. A frozen kernel is constant, and the converter folds
    later operations into it.
    """
    return node.operation.inputs[1].name not in node.replay.program.data and tf.get_static_value(node[1]) is None


@forward("Conv2D")
def conv2d(node: Node) -> Tensor:
    x = node[0]
    kernel = node[1]
    learned = _is_learned(node)
    if _is_pointwise(node) and learned:
        x = _subsample(x, node.attribute("strides"))
        product = tf.matmul(tf.reshape(x, [-1, kernel.shape[2]]), tf.reshape(kernel, kernel.shape[2:]))
        return tf.reshape(product, [-1, *x.shape[1:3], kernel.shape[3]])
    groups = x.shape[3] // kernel.shape[2]
    pairs = zip(_split(x, groups), _split(kernel, groups), strict=True)
    if learned and not node.replay.constant:
        axes = windows(node, x.shape[1:3], kernel.shape[:2])
        return _joined([gathering.convolve(image, part, axes) for image, part in pairs])
    options = {name: node.attribute(name) for name in ("strides", "padding", "dilations")}
    return _joined([tf.nn.conv2d(image, part, **options) for image, part in pairs])


def _subsample(x: Tensor, strides: Sequence[int]) -> Tensor:
    """Return the pixels that a 1x1 kernel visits with these strides."""
    return x[:, :: strides[1], :: strides[2]] if max(strides) > 1 else x


@backward("Conv2D")
def conv2d_gradient(node: Node, grad: Tensor) -> list[Gradient]:
    image, kernel = node.shapes
    if _is_pointwise(node):
        return _pointwise_gradient(node, grad)
    _reject_dilation(node)
    groups = image[3] // kernel[2]
    strides = node.attribute("strides")[1:3]
    padding = node.attribute("padding")
    axes = windows(node, image[1:3], kernel[:2])

    def image_gradient() -> Tensor:
        shape = (*image[:3], kernel[2])
        pairs = zip(_split(grad, groups), _split(node[1], groups), strict=True)
        if gathering.is_folded(kernel, axes):
            return _joined([gathering.image_gradient(part, weights, axes) for part, weights in pairs])
        return _joined([tf.nn.conv2d_transpose(part, weights, shape, strides, padding) for part, weights in pairs])

    def kernel_gradient() -> Tensor:
        pairs = zip(_split(node[0], groups), _split(grad, groups), strict=True)
        return _joined([gathering.kernel_gradient(x, part, axes) for x, part in pairs])

    return [image_gradient, kernel_gradient]


def _pointwise_gradient(node: Node, grad: Tensor) -> list[Gradient]:
    (batch, height, width, channels), kernel = node.shapes
    strides = node.attribute("strides")
    pixels = tf.reshape(grad, [-1, kernel[3]])

    def image_gradient() -> Tensor:
        x = tf.matmul(pixels, transposed(tf.reshape(node[1], kernel[2:])))
        x = dilate(tf.reshape(x, [*grad.shape[:3], channels]), strides)
        missing = [
            (0, full_size - size) for full_size, size in zip((batch, height, width, channels), x.shape, strict=True)
        ]
        return tf.pad(x, missing) if any(map(any, missing)) else x

    def kernel_gradient() -> Tensor:
        x = tf.reshape(_subsample(node[0], strides), [-1, channels])
        return tf.reshape(tf.matmul(x, pixels, transpose_a=True), kernel)

    return [image_gradient, kernel_gradient]


@forward("Conv2DBackpropInput")
def conv2d_transpose(node: Node) -> Tensor:
    """Compute a transposed convolution of (sizes, kernel, image), which is a convolution's image gradient."""
    kernel = node[1]
    image = node[2]
    sizes = tuple(node.operation.outputs[0].shape)
    axes = windows(node, sizes[1:3], kernel.shape[:2])
    learned = _is_learned(node) and not node.replay.constant
    if learned and gathering.is_folded(kernel.shape, axes) and set(node.attribute("dilations")) == {1}:
        return gathering.image_gradient(image, kernel, axes)
    options = {name: node.attribute(name) for name in ("strides", "padding", "dilations")}
    return tf.nn.conv2d_transpose(image, kernel, node[0], **options)


@backward("Conv2DBackpropInput")
def conv2d_transpose_gradient(node: Node, grad: Tensor) -> list[Gradient]:
    """The gradient of a transposed convolution is a plain convolution, with input and output swapped."""
    _reject_dilation(node)
    axes = windows(node, grad.shape[1:3], node.shapes[1][:2])
    return [
        None,
        lambda: gathering.kernel_gradient(grad, node[2], axes),
        lambda: gathering.convolve(grad, node[1], axes),
    ]


@backward("DepthwiseConv2dNative")
def depthwise_conv2d_gradient(node: Node, grad: Tensor) -> list[Gradient]:
    batch, height, width, channels = node.shapes[0]
    rows, columns, _, multiple = node.shapes[1]
    axes = down, right = windows(node, (height, width), (rows, columns))

    def image_gradient() -> Tensor:
        """Convolve the dilated gradient with the flipped kernel.

        The kernel's rows and columns are merged into one axis to flip them, because tflite-runtime 2.14 silently
        reverses only the first of several axes.
        """
        flipped = tf.reverse(tf.reshape(node[1], [rows * columns, -1]), [0])
        flipped = tf.reshape(flipped, [rows, columns, channels * multiple, 1])
        x = tf.nn.depthwise_conv2d(dilate_and_pad(grad, axes), flipped, [1, 1, 1, 1], "VALID")
        return x if multiple == 1 else tf.reduce_sum(tf.reshape(x, [*node.shapes[0], multiple]), -1)

    def kernel_gradient() -> Tensor:
        """Convolve once, with the gradient as kernel and a channel per (example, channel) pair: 3 times faster."""
        x = covered_region(node[0], axes)
        if multiple > 1:
            x = tf.reshape(tf.tile(tf.expand_dims(x, -1), [1, 1, 1, 1, multiple]), [*x.shape[:3], -1])
        x = tf.reshape(tf.transpose(x, (1, 2, 0, 3)), [1, down.span, right.span, -1])
        kernel = tf.reshape(tf.transpose(grad, (1, 2, 0, 3)), [down.count, right.count, -1, 1])
        strides = (down.stride, right.stride)
        parts = [(x, kernel)]
        limit = _MAX_DEPTHWISE_CHANNELS
        if x.shape[-1] > limit:
            parts = [(x[..., a : a + limit], kernel[:, :, a : a + limit]) for a in range(0, x.shape[-1], limit)]
        gradients = [tf.nn.depthwise_conv2d(*part, [1, 1, 1, 1], "VALID", dilations=strides) for part in parts]
        gradient = tf.reshape(_joined(gradients), [rows * columns, batch, channels * multiple])
        return tf.reshape(tf.reduce_sum(gradient, 1), node.shapes[1])

    return [image_gradient, kernel_gradient]
