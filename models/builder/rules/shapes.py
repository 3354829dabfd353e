"""Operations that move values without changing them."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import tensorflow as tf

from fleetfed.models.builder.node import Node
from fleetfed.models.builder.rules.arithmetic import unbroadcast
from fleetfed.models.builder.rules.table import Gradient, backward, forward

Tensor = Any


@forward("Shape")
def shape(node: Node) -> Tensor:
    """Return a static shape as a constant, so that it does not depend on the data."""
    output = node.operation.outputs[0]
    is_static = all(size is not None for size in node.shapes[0])
    return tf.constant(node.shapes[0], output.dtype) if is_static else tf.shape(node[0], output.dtype)


@backward("Reshape", "Squeeze", "ExpandDims", "EnsureShape")
def reshape_gradient(node: Node, grad: Tensor) -> list[Gradient]:
    return [tf.reshape(grad, node.shapes[0]), *[None] * (len(node.shapes) - 1)]


@backward("Transpose")
def transpose_gradient(node: Node, grad: Tensor) -> list[Gradient]:
    order = list(node.constant(1))
    return [tf.transpose(grad, [order.index(axis) for axis in range(len(order))]), None]


@backward("Pad", "PadV2")
def pad_gradient(node: Node, grad: Tensor) -> list[Gradient]:
    begin = [int(before) for before, _ in node.constant(1)]
    return [tf.slice(grad, begin, node.shapes[0]), *[None] * (len(node.shapes) - 1)]


@backward("ConcatV2")
def concat_gradient(node: Node, grad: Tensor) -> list[Gradient]:
    axis = int(node.constant(len(node.shapes) - 1)) % len(grad.shape)
    gradients: list[Gradient] = []
    start = 0
    for shape in node.shapes[:-1]:
        begin = [start if i == axis else 0 for i in range(len(shape))]
        gradients.append(lambda begin=begin, shape=shape: tf.slice(grad, begin, shape))
        start += shape[axis]
    return [*gradients, None]


@backward("Split")
def split_gradient(node: Node, *grads: Tensor | None) -> list[Gradient]:
    return [None, tf.concat(_filled(node, grads), int(node.constant(0)))]


@backward("SplitV")
def split_v_gradient(node: Node, *grads: Tensor | None) -> list[Gradient]:
    return [tf.concat(_filled(node, grads), int(node.constant(2))), None, None]


@backward("Pack")
def pack_gradient(node: Node, grad: Tensor) -> list[Gradient]:
    return list(tf.unstack(grad, axis=node.attribute("axis")))


@backward("Unpack")
def unpack_gradient(node: Node, *grads: Tensor | None) -> Tensor:
    return tf.stack(_filled(node, grads), node.attribute("axis"))


def _filled(node: Node, grads: Sequence[Tensor | None]) -> list[Tensor]:
    """Return the outputs' gradients, with zeros for those that have none."""
    return [
        tf.zeros(tensor.shape) if grad is None else grad
        for grad, tensor in zip(grads, node.operation.outputs, strict=True)
    ]


@backward("Slice")
def slice_gradient(node: Node, grad: Tensor) -> list[Gradient]:
    begin = [int(start) for start in node.constant(1)]
    pads = [
        (start, full_size - start - slice_size)
        for start, full_size, slice_size in zip(begin, node.shapes[0], grad.shape, strict=True)
    ]
    return [tf.pad(grad, pads), None, None]


@forward("StridedSlice")
def strided_slice(node: Node) -> Tensor:
    """Use EXPAND_DIMS for ``x[..., tf.newaxis]``, which the converter rejects for dynamic non-batch axes."""
    masks = {f"{name}_mask": node.attribute(f"{name}_mask") for name in _SLICE_MASK_NAMES}
    if node.shapes[1] == (2,) and (masks["ellipsis_mask"], masks["new_axis_mask"]) == (1, 2):
        return tf.expand_dims(node[0], -1)
    return tf.raw_ops.StridedSlice(input=node[0], begin=node[1], end=node[2], strides=node[3], **masks)


_SLICE_MASK_NAMES = ("begin", "end", "ellipsis", "new_axis", "shrink_axis")


@backward("StridedSlice")
def strided_slice_gradient(node: Node, grad: Tensor) -> list[Gradient]:
    ranges = _slice_ranges(node)
    x = tf.reshape(grad, [len(along) for along in ranges])
    for axis, along in enumerate(ranges):
        if along.step < 0:
            x = tf.reverse(x, [axis])
    along_axes = [along[::-1] if along.step < 0 else along for along in ranges]
    pads = [(a[0], size - 1 - a[-1]) for a, size in zip(along_axes, node.shapes[0], strict=True)]
    return [tf.pad(dilate(x, [a.step for a in along_axes]), pads), None, None, None]


def _slice_ranges(node: Node) -> list[range]:
    """Return the indices that a slice selects along each axis of its input."""
    shape = node.shapes[0]
    begin, end, stride = ([int(value) for value in node.constant(i)] for i in (1, 2, 3))

    def has_mask_bit(name: str, entry: int) -> bool:
        return bool(node.attribute(f"{name}_mask") >> entry & 1)

    ranges: list[range] = []
    new_axes = sum(has_mask_bit("new_axis", entry) for entry in range(len(begin)))
    for entry in range(len(begin)):
        if has_mask_bit("ellipsis", entry):
            hidden = len(shape) - (len(begin) - 1 - new_axes)
            ranges += [range(size) for size in shape[len(ranges) : len(ranges) + hidden]]
        elif not has_mask_bit("new_axis", entry):
            size = shape[len(ranges)]
            if has_mask_bit("shrink_axis", entry):
                first = begin[entry] % size
                ranges.append(range(first, first + 1))
            else:
                start = None if has_mask_bit("begin", entry) else begin[entry]
                stop = None if has_mask_bit("end", entry) else end[entry]
                ranges.append(range(size)[slice(start, stop, stride[entry])])
    return ranges + [range(size) for size in shape[len(ranges) :]]


def dilate(x: Tensor, steps: Sequence[int]) -> Tensor:
    """Put step - 1 zeros between neighbors, along each axis."""
    for axis, step in enumerate(steps):
        if step > 1 and x.shape[axis] > 1:
            shape = list(x.shape)
            rows = math.prod(shape[: axis + 1])
            run = math.prod(shape[axis + 1 :])
            x = tf.pad(tf.reshape(x, [rows, 1, run]), [[0, 0], [0, step - 1], [0, 0]])
            shape[axis] *= step
            size = [s - step + 1 if i == axis else s for i, s in enumerate(shape)]
            x = tf.slice(tf.reshape(x, shape), [0] * len(shape), size)
    return x


@backward("Tile")
def tile_gradient(node: Node, grad: Tensor) -> list[Gradient]:
    """Sum one axis at a time: LiteRT rejects a whole signature for one SUM over eight axes."""
    shape = list(grad.shape)
    for axis, (tiled_size, part) in enumerate(zip(grad.shape, node.shapes[0], strict=True)):
        if tiled_size > part:
            shape[axis] = part
            grad = tf.reduce_sum(tf.reshape(grad, [math.prod(shape[:axis]), tiled_size // part, -1]), 1)
    return [tf.reshape(grad, node.shapes[0]), None]


@backward("BroadcastTo")
def broadcast_to_gradient(node: Node, grad: Tensor) -> list[Gradient]:
    return [unbroadcast(grad, node.shapes[0]), None]


@forward("ReverseV2")
def reverse(node: Node) -> Tensor:
    """Reverse one axis at a time, because tflite-runtime 2.14 silently reverses only the first of several axes."""
    x = node[0]
    for axis in node.constant(1):
        x = tf.reverse(x, [axis])
    return x


@backward("ReverseV2")
def reverse_gradient(node: Node, grad: Tensor) -> list[Gradient]:
    for axis in node.constant(1):
        grad = tf.reverse(grad, [axis])
    return [grad, None]


@backward("DepthToSpace")
def depth_to_space_gradient(node: Node, grad: Tensor) -> Tensor:
    return tf.nn.space_to_depth(grad, node.attribute("block_size"))


@backward("SpaceToDepth")
def space_to_depth_gradient(node: Node, grad: Tensor) -> Tensor:
    return tf.nn.depth_to_space(grad, node.attribute("block_size"))


@backward("SpaceToBatchND")
def space_to_batch_gradient(node: Node, grad: Tensor) -> list[Gradient]:
    return [tf.batch_to_space(grad, node.constant(1), node.constant(2)), None, None]


@backward("BatchToSpaceND")
def batch_to_space_gradient(node: Node, grad: Tensor) -> list[Gradient]:
    return [tf.space_to_batch(grad, node.constant(1), node.constant(2)), None, None]
