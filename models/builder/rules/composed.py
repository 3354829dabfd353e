"""Operations expressed in terms of others that have builtins and rules, so their gradients follow automatically.

A function here takes the node and the values of all inputs. It is traced like a model, replayed instead of the
operation, and differentiated. That is the shortest way to add an operation. It is as fast as a dedicated rule, unless
that rule could reuse the operation's output.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import tensorflow as tf

from fleetfed.models.builder.node import Node
from fleetfed.models.builder.rules.inline import inline_backward, inline_forward
from fleetfed.models.builder.rules.shapes import dilate
from fleetfed.models.builder.rules.table import Gradient, as_list, backward, forward
from fleetfed.models.builder.trace import Program

Tensor = Any
Composition = Callable[..., Any]


def composed(*operations: str) -> Callable[[Composition], Composition]:
    """Register a function as an operation's replacement, and its gradient as the operation's."""

    def register(function: Composition) -> Composition:
        def program(node: Node) -> Program:
            specs = [tf.TensorSpec(tensor.shape, tensor.dtype) for tensor in node.operation.inputs]
            return Program(lambda *inputs: as_list(function(node, *inputs)), [], specs)

        def replacement(node: Node) -> list[Tensor]:
            return inline_forward(node, program(node), node.inputs)

        def gradient(node: Node, *grads: Tensor | None) -> list[Gradient]:
            return inline_backward(node, program(node), node.inputs, grads)

        replacement.__module__ = gradient.__module__ = function.__module__
        forward(*operations)(replacement)
        backward(*operations)(gradient)
        return function

    return register


@composed("Sinh")
def sinh(_: Node, x: Tensor) -> Tensor:
    return 0.5 * (tf.exp(x) - tf.exp(-x))


@composed("Cosh")
def cosh(_: Node, x: Tensor) -> Tensor:
    return 0.5 * (tf.exp(x) + tf.exp(-x))


@composed("Tan")
def tan(_: Node, x: Tensor) -> Tensor:
    return tf.sin(x) / tf.cos(x)


@composed("Atan")
def atan(_: Node, x: Tensor) -> Tensor:
    return tf.atan2(x, tf.ones_like(x))


@composed("Asin")
def asin(_: Node, x: Tensor) -> Tensor:
    return tf.atan2(x, tf.sqrt(1.0 - x * x))


@composed("Acos")
def acos(_: Node, x: Tensor) -> Tensor:
    return tf.atan2(tf.sqrt(1.0 - x * x), x)


@composed("Asinh")
def asinh(_: Node, x: Tensor) -> Tensor:
    """Use the absolute value and restore the sign, since large negative numbers would lose all digits."""
    size = tf.abs(x)
    return tf.sign(x) * tf.math.log(size + tf.sqrt(size * size + 1.0))


@composed("Acosh")
def acosh(_: Node, x: Tensor) -> Tensor:
    return tf.math.log(x + tf.sqrt(x * x - 1.0))


@composed("Atanh")
def atanh(_: Node, x: Tensor) -> Tensor:
    return 0.5 * tf.math.log((1.0 + x) / (1.0 - x))


@composed("DivNoNan")
def div_no_nan(_: Node, x: Tensor, y: Tensor) -> Tensor:
    is_zero = tf.cast(tf.equal(y, 0.0), tf.float32)
    return (1.0 - is_zero) * x / (y + is_zero)


@composed("FloorMod")
def floor_mod(_: Node, x: Tensor, y: Tensor) -> Tensor:
    return x - y * tf.floor(x / y) if x.dtype.is_floating else x - y * (x // y)


@composed("FakeQuantWithMinMaxArgs", "FakeQuantWithMinMaxVars")
def fake_quant(node: Node, x: Tensor, *limits: Tensor) -> Tensor:
    """Round to a grid that contains 0. The gradient passes straight through the rounding."""
    low, high = limits or (tf.constant(node.attribute(name)) for name in ("min", "max"))
    levels = 2.0 ** node.attribute("num_bits") - 1 - node.attribute("narrow_range")
    scale = tf.stop_gradient(high - low) / levels
    start = -tf.floor(tf.clip_by_value(-tf.stop_gradient(low) / scale, 0.0, levels) + 0.5) * scale
    clipped = tf.minimum(
        tf.maximum(x, low + tf.stop_gradient(start - low)), high + tf.stop_gradient(start + levels * scale - high)
    )
    return clipped + tf.stop_gradient(tf.floor((clipped - start) / scale + 0.5) * scale + start - clipped)


@composed("L2Loss")
def l2_loss(_: Node, x: Tensor) -> Tensor:
    return 0.5 * tf.reduce_sum(x * x)


@composed("ClipByValue")
def clip_by_value(_: Node, x: Tensor, low: Tensor, high: Tensor) -> Tensor:
    return tf.minimum(tf.maximum(x, low), high)


@composed("Prod")
def prod(node: Node, x: Tensor, _: Tensor) -> Tensor:
    """Multiply one slice after another. A gradient that divides the whole product would fail at zeros."""
    for axis in sorted({int(axis) % len(x.shape) for axis in node.constant(1).reshape(-1)}, reverse=True):
        x, *others = _slices(node, x, axis)
        for other in others:
            x = x * other
    return tf.reshape(x, _sizes(node.operation.outputs[0]))


@composed("Cumprod")
def cumprod(node: Node, x: Tensor, _: Tensor) -> Tensor:
    if node.attribute("exclusive") or node.attribute("reverse"):
        raise node.rejection("reverse and exclusive cumulative products are not supported")
    axis = int(node.constant(1)) % len(x.shape)
    products: list[Tensor] = []
    for part in _slices(node, x, axis):
        products.append(products[-1] * part if products else part)
    return tf.stack(products, axis)


def _slices(node: Node, x: Tensor, axis: int) -> list[Tensor]:
    if x.shape[axis] is None or x.shape[axis] > 256:
        raise node.rejection("products of more than 256 values are not supported")
    return list(tf.unstack(x, axis=axis))


def _sizes(tensor: Tensor) -> list[int]:
    """Return a shape for `tf.reshape`, with -1 for a dynamic batch size."""
    return [-1 if size is None else size for size in tensor.shape]


@composed("Roll")
def roll(node: Node, x: Tensor, *_: Tensor) -> Tensor:
    shifts, axes = (np.reshape(node.constant(i), -1) for i in (1, 2))
    for shift, axis in zip(shifts, axes, strict=True):
        size = x.shape[int(axis)]
        ahead = size - int(shift) % size
        x = tf.concat(tf.split(x, [ahead, size - ahead], int(axis))[::-1], int(axis))
    return x


@composed("MirrorPad")
def mirror_pad(node: Node, x: Tensor, _: Tensor) -> Tensor:
    edge = int(node.attribute("mode") == "REFLECT")  # The outermost value is not repeated.
    for axis, (before, after) in enumerate(node.constant(1)):
        size = x.shape[axis]
        parts = [x]
        if before:
            parts.insert(0, tf.reverse(tf.split(x, [edge, before, size - before - edge], axis)[1], [axis]))
        if after:
            parts.append(tf.reverse(tf.split(x, [size - after - edge, after, edge], axis)[1], [axis]))
        x = tf.concat(parts, axis) if len(parts) > 1 else x
    return x


@composed("TensorScatterUpdate")
def tensor_scatter_update(_: Node, x: Tensor, indices: Tensor, updates: Tensor) -> Tensor:
    is_updated = tf.scatter_nd(indices, tf.ones_like(updates), x.shape)
    return x * (1.0 - is_updated) + tf.scatter_nd(indices, updates, x.shape)


@composed("TensorScatterAdd")
def tensor_scatter_add(_: Node, x: Tensor, indices: Tensor, updates: Tensor) -> Tensor:
    return x + tf.scatter_nd(indices, updates, x.shape)


@composed("Einsum")
def einsum(node: Node, x: Tensor, y: Tensor | None = None) -> Tensor:
    """Write a sum over named axes as one matrix product, whatever their order."""
    inputs, _, out = node.attribute("equation").partition("->")
    operands = [x] if y is None else [x, y]
    (left, x), *others = _label_axes(node, inputs.split(","), operands)
    rank = len(node.operation.outputs[0].shape)
    unnamed_axes = rank - len(out.replace("...", ""))
    out = out.replace("...", _ELLIPSIS_AXIS_LETTERS[len(_ELLIPSIS_AXIS_LETTERS) - unnamed_axes :])
    if not others:
        left, x = _sum_unused_axes(left, x, out)
        return tf.transpose(x, [left.index(name) for name in out])
    right, y = others[0]
    left, x = _sum_unused_axes(left, x, out + right)
    right, y = _sum_unused_axes(right, y, out + left)
    rows = []
    batch = []
    shared = []
    for name in left:
        if name not in right:
            rows.append(name)
        elif name in out:
            batch.append(name)
        else:
            shared.append(name)
    columns = [name for name in right if name not in left]
    sizes = dict(zip(left + right, _sizes(x) + _sizes(y), strict=True))
    x, is_x_transposed = _matrix(x, left, batch, rows, shared, sizes)
    y, is_y_transposed = _matrix(y, right, batch, shared, columns, sizes)
    product = tf.matmul(x, y, transpose_a=is_x_transposed, transpose_b=is_y_transposed)
    names = batch + rows + columns
    product = tf.reshape(product, [sizes[name] for name in names])
    order = [names.index(name) for name in out]
    if order == sorted(order):
        return product
    return tf.transpose(product, order)


_ELLIPSIS_AXIS_LETTERS = "STUVWXYZ"
"""The axes of ``...`` are named with letters from the end of this string."""


def _label_axes(node: Node, inputs: list[str], tensors: list[Tensor]) -> list[tuple[str, Tensor]]:
    """Return each input with a letter for every axis. Axes of length 1 that are broadcast are dropped."""
    named = []
    for names, tensor in zip(inputs, tensors, strict=True):
        hidden = len(tensor.shape) - len(names.replace("...", ""))
        names = names.replace("...", _ELLIPSIS_AXIS_LETTERS[len(_ELLIPSIS_AXIS_LETTERS) - hidden :])
        if len(set(names)) < len(names):
            raise node.rejection("matrix diagonal operations are not supported")
        named.append((names, tensor))
    sizes: dict[str, int] = {}
    for names, tensor in named:
        for name, size in zip(names, _sizes(tensor), strict=True):
            sizes[name] = size if sizes.get(name, 1) == 1 else sizes[name]
    result = []
    for names, tensor in named:
        remaining_axes = [(n, s) for n, s in zip(names, _sizes(tensor), strict=True) if s != 1 or sizes[n] == 1]
        if len(remaining_axes) < len(names):
            tensor = tf.reshape(tensor, [size for _, size in remaining_axes])
        result.append(("".join(name for name, _ in remaining_axes), tensor))
    return result


def _sum_unused_axes(names: str, x: Tensor, needed: str) -> tuple[str, Tensor]:
    """Sum over axes that neither the result nor the other input has."""
    axes = [axis for axis, name in enumerate(names) if name not in needed]
    return "".join(name for name in names if name in needed), tf.reduce_sum(x, axes) if axes else x


def _matrix(
    x: Tensor, names: str, batch: list[str], first: list[str], second: list[str], sizes: dict[str, int]
) -> tuple[Tensor, bool]:
    """Return an input as (batch, first, second), or as (batch, second, first) if that saves a transposition."""
    is_transposed = list(names) == batch + second + first and list(names) != batch + first + second
    groups = (batch, second, first) if is_transposed else (batch, first, second)
    order = [names.index(name) for group in groups for name in group]
    if order != sorted(order):
        x = tf.transpose(x, order)
    shape = [_joined_size([sizes[name] for name in group]) for group in groups]
    return tf.reshape(x, shape if batch else shape[1:]), is_transposed


def _joined_size(sizes: list[int]) -> int:
    return -1 if -1 in sizes else int(np.prod(sizes, dtype=int))


@composed("Conv3D")
def conv3d(node: Node, x: Tensor, kernel: Tensor) -> Tensor:
    """Sum one 2D convolution per depth slice of the kernel, because no builtin computes the gradient of CONV_3D."""
    (_, stride, *strides, _), (_, dilation, *dilations, _) = node.attribute("strides"), node.attribute("dilations")
    padding, (layers, *_) = node.attribute("padding"), kernel.shape
    _, depth, height, width, channels = x.shape
    reach = (layers - 1) * dilation + 1
    count = -(-depth // stride) if padding == "SAME" else (depth - reach) // stride + 1
    x = tf.reshape(x, [-1, depth, height * width * channels])
    missing = max((count - 1) * stride + reach - depth, 0)
    if missing:
        x = tf.pad(x, [(0, 0), (missing // 2, missing - missing // 2), (0, 0)])
    total = None
    for layer in range(layers):
        start = layer * dilation
        part = tf.reshape(x[:, start : start + (count - 1) * stride + 1 : stride], [-1, height, width, channels])
        part = tf.nn.conv2d(part, kernel[layer], strides, padding, dilations=dilations)
        total = part if total is None else total + part
    return tf.reshape(total, _sizes(node.operation.outputs[0]))


@composed("Conv3DBackpropInputV2")
def conv3d_transpose(node: Node, _: Tensor, kernel: Tensor, x: Tensor) -> Tensor:
    """Sum one 2D transposed convolution per depth slice of the kernel, each shifted by its depth."""
    if set(node.attribute("dilations")) != {1}:
        raise node.rejection("dilated 3D transposed convolutions are not supported")
    (_, stride, *strides, _), padding = node.attribute("strides"), node.attribute("padding")
    _, depth, height, width, filters = node.operation.outputs[0].shape
    _, count, *image, channels = x.shape
    layers = kernel.shape[0]
    full_depth = (count - 1) * stride + layers
    before = max(full_depth - depth, 0) // 2 if padding == "SAME" else 0
    flat = tf.reshape(x, [-1, *image, channels])
    shape = [tf.shape(flat)[0], height, width, filters]
    total = None
    for layer in range(layers):
        part = tf.nn.conv2d_transpose(flat, kernel[layer], shape, strides, padding)
        part = dilate(tf.reshape(part, [-1, count, height * width * filters]), [1, stride, 1])
        part = tf.pad(part, [(0, 0), (layer, full_depth - layer - part.shape[1]), (0, 0)])
        total = part if total is None else total + part
    total = tf.pad(total, [(0, 0), (0, max(before + depth - full_depth, 0)), (0, 0)])[:, before : before + depth]
    return tf.reshape(total, _sizes(node.operation.outputs[0]))


@composed("MaxPool3D", "AvgPool3D")
def pool3d(node: Node, x: Tensor) -> Tensor:
    """Pool each depth slice, and then pool across the slices."""
    pool = tf.nn.max_pool2d if node.type == "MaxPool3D" else tf.nn.avg_pool2d
    (_, reach, *size, _), (_, stride, *strides, _) = node.attribute("ksize"), node.attribute("strides")
    _, depth, height, width, channels = x.shape
    x = pool(tf.reshape(x, [-1, height, width, channels]), size, strides, node.attribute("padding"))
    x = tf.reshape(x, [-1, depth, x.shape[1] * x.shape[2], channels])
    x = pool(x, (reach, 1), (stride, 1), node.attribute("padding"))
    return tf.reshape(x, _sizes(node.operation.outputs[0]))
