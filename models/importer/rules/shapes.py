"""Operators that only move elements."""

from __future__ import annotations

import math

import numpy as np
from ai_edge_litert.schema_py_generated import MirrorPadMode

from fleetfed.models.autodiff.shapes import concatenate, pad, slice_axes, slice_axis, take, transpose
from fleetfed.models.autodiff.tensor import FINITE_INFINITY, Tensor, broadcast
from fleetfed.models.importer.rules.table import Call, axis_of, rule

PASS_THROUGH_OPERATORS = frozenset({"DEQUANTIZE", "EXPAND_DIMS", "QUANTIZE", "RESHAPE", "SQUEEZE"})
"""The operators that change neither the dequantized values nor their order."""


@rule(*PASS_THROUGH_OPERATORS)
def reshape(call: Call, x: Tensor, *_: Tensor) -> Tensor:
    return x


@rule("TRANSPOSE")
def transpose_(call: Call, x: Tensor, _: Tensor) -> Tensor:
    return transpose(x, 0, *(axis_of(x, axis) for axis in call.constant(1)))


@rule("CONCATENATION")
def concatenation(call: Call, *parts: Tensor) -> Tensor:
    return concatenate(parts, axis_of(parts[0], call["axis"]))


@rule("PACK")
def pack(call: Call, *parts: Tensor) -> Tensor:
    axis = call["axis"] % len(call.shape()) + 1
    return concatenate([part.reshape(*part.shape[:axis], 1, *part.shape[axis:]) for part in parts], axis)


@rule("UNPACK")
def unpack(call: Call, x: Tensor) -> list[Tensor]:
    axis = axis_of(x, call["axis"])
    return [slice_axis(x, axis, index, index + 1) for index in range(x.shape[axis])]


@rule("SPLIT")
def split(call: Call, _: Tensor, x: Tensor) -> list[Tensor]:
    return _split(call, x, axis_of(x, call.constant(0).item()))


@rule("SPLIT_V")
def split_v(call: Call, x: Tensor, *_: Tensor) -> list[Tensor]:
    return _split(call, x, axis_of(x, call.constant(2).item()))


def _split(call: Call, x: Tensor, axis: int) -> list[Tensor]:
    parts = []
    start = 0
    for output in range(len(call.node.outputs)):
        length = call.shape(output)[axis - 1]
        parts.append(slice_axis(x, axis, start, start + length))
        start += length
    return parts


@rule("SLICE")
def slice_(call: Call, x: Tensor, *_: Tensor) -> Tensor:
    bounds = zip(call.constant(1), call.shape(), strict=True)
    return slice_axes(x, [slice(None), *(slice(start, start + length) for start, length in bounds)])


@rule("STRIDED_SLICE")
def strided_slice(call: Call, x: Tensor, *_: Tensor) -> Tensor:
    parts = [slice(None)]
    bounds = list(zip(call.constant(1), call.constant(2), call.constant(3), strict=True))
    for position, (begin, end, step) in enumerate(bounds):
        bit = 1 << position
        if call["newAxisMask"] & bit:
            continue
        start = None if call["beginMask"] & bit else begin
        if call["ellipsisMask"] & bit:
            parts += [slice(None)] * (len(x.shape) - len(bounds) + call["newAxisMask"].bit_count())
        elif call["shrinkAxisMask"] & bit:
            parts.append(slice(start, (start or 0) + 1 or None))
        elif call["endMask"] & bit:
            parts.append(slice(start, None, step))
        else:
            parts.append(slice(start, begin + end if call["offset"] else end, step))
    return slice_axes(x, parts)


@rule("PAD", "PADV2")
def pad_(call: Call, x: Tensor, _: Tensor, filler: Tensor | None = None) -> Tensor:
    value = 0.0 if filler is None else float(np.clip(call.constant(2).item(), -FINITE_INFINITY, FINITE_INFINITY))
    return pad(x, [(0, 0), *call.constant(1).tolist()], value)


@rule("MIRROR_PAD")
def mirror_pad(call: Call, x: Tensor, _: Tensor) -> Tensor:
    for axis, widths in enumerate(call.constant(1), 1):
        if call["mode"] == MirrorPadMode.REFLECT:
            x = _rearranged(x, axis, np.pad(np.arange(x.shape[axis]), widths, "reflect"))
        else:
            x = _rearranged(x, axis, np.pad(np.arange(x.shape[axis]), widths, "symmetric"))
    return x


@rule("TILE")
def tile(call: Call, x: Tensor, _: Tensor) -> Tensor:
    for axis, times in enumerate(call.constant(1), 1):
        x = _rearranged(x, axis, np.tile(np.arange(x.shape[axis]), times))
    return x


def _rearranged(x: Tensor, axis: int, indices: np.ndarray) -> Tensor:
    return x if len(indices) == x.shape[axis] else take(x, axis, indices)


@rule("BROADCAST_TO")
def broadcast_to(call: Call, x: Tensor, _: Tensor) -> Tensor:
    missing = len(call.shape()) + 1 - len(x.shape)
    return broadcast(x.reshape(x.shape[0], *[1] * missing, *x.shape[1:]), (x.shape[0], *call.shape()))


@rule("REVERSE_V2")
def reverse(call: Call, x: Tensor, _: Tensor) -> Tensor:
    for axis in call.constant(1):
        x = slice_axis(x, axis_of(x, axis), -1, None, -1)
    return x


@rule("GATHER_ND")
def gather_nd(call: Call, x: Tensor, _: Tensor) -> Tensor:
    indices = call.constant(1)
    indexed = x.shape[1 : 1 + indices.shape[-1]]
    flat_indices = np.ravel_multi_index(tuple(np.moveaxis(indices, -1, 0)), indexed)
    return take(x.reshape(x.shape[0], math.prod(indexed), -1), 1, flat_indices)


@rule("DEPTH_TO_SPACE")
def depth_to_space(call: Call, x: Tensor) -> Tensor:
    return transpose(x.reshape(-1, x.shape[3], call["blockSize"], x.shape[4] // call["blockSize"]), 0, 2, 1, 3)


@rule("SPACE_TO_DEPTH")
def space_to_depth(call: Call, x: Tensor) -> Tensor:
    block = call["blockSize"]
    return transpose(x.reshape(-1, block, x.shape[3] // block, block * x.shape[4]), 0, 2, 1, 3)


@rule("SPACE_TO_BATCH_ND")
def space_to_batch(call: Call, x: Tensor, *_: Tensor) -> Tensor:
    """Converters write a dilated convolution as a plain one between this operator and its inverse."""
    x = pad(x, [(0, 0), (0, 0), *call.constant(2).tolist(), (0, 0)])
    rows, columns = [*call.constant(1), 1][:2]
    examples, batch, height, channels = *x.shape[:3], x.shape[-1]
    x = transpose(x.reshape(examples, batch * height // rows, rows, -1), 0, 2, 1, 3)
    return transpose(x.reshape(examples * rows, -1, columns, channels), 0, 2, 1, 3)


@rule("BATCH_TO_SPACE_ND")
def batch_to_space(call: Call, x: Tensor, *_: Tensor) -> Tensor:
    blocks = call.constant(1)
    rows, columns = [*blocks, 1][:2]
    examples, batch, height, channels = *x.shape[:3], x.shape[-1]
    sizes = np.multiply(x.shape[2:-1], blocks)
    x = transpose(x.reshape(examples * rows, columns, -1, channels), 0, 2, 1, 3)
    x = transpose(x.reshape(examples, rows, batch // (rows * columns) * height, -1), 0, 2, 1, 3)
    crops = [slice(before, size - after) for size, (before, after) in zip(sizes, call.constant(2), strict=True)]
    return slice_axes(x.reshape(examples, -1, *sizes, channels), [slice(None), slice(None), *crops])
