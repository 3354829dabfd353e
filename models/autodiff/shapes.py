"""Primitives that move elements, each with its gradient. They must not change a dynamic batch axis."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, Final

import numpy as np

from fleetfed.models.autodiff.axes import merge_unchanged, merged_shape
from fleetfed.models.autodiff.graph import options
from fleetfed.models.autodiff.tensor import Gradient, Tensor, broadcast, record, reduce_sum

_MAX_PAD_OR_SLICE_AXES: Final = 5
"""The runtimes cannot pad or slice a tensor with more axes."""


def transpose(x: Tensor, *order: int) -> Tensor:
    """Reorder the axes."""
    shape = [x.shape[axis] for axis in order]
    runs = _moving_runs(x.shape, order)
    if len(runs) < 2:
        return x.reshape(*shape)
    sources = sorted(runs)
    sizes = []
    for run in sources:
        sizes.append(math.prod(x.shape[axis] for axis in run))
    permutation = [sources.index(run) for run in runs]
    moved_sizes = tuple(sizes[source] for source in permutation)
    output = x.reshape(*sizes).apply("TRANSPOSE", x.graph.integers(permutation), shape=moved_sizes)
    return record(output, (x, lambda d: transpose(d, *np.argsort(permutation)))).reshape(*shape)


def _moving_runs(shape: Sequence[int], order: Sequence[int]) -> list[list[int]]:
    """Group the axes that stay neighbors, and so move as one. Axes of length 1 do not matter."""
    long_axes = [axis for axis, size in enumerate(shape) if size > 1]
    runs: list[list[int]] = []
    for axis in order:
        if axis not in long_axes:
            continue
        if runs and long_axes.index(axis) == long_axes.index(runs[-1][-1]) + 1:
            runs[-1].append(axis)
        else:
            runs.append([axis])
    return runs


def pad(x: Tensor, widths: Sequence[Sequence[int]], value: float = 0.0) -> Tensor:
    """Add a number of elements before and after each axis."""
    if not np.any(widths):
        return x
    shape = [size + sum(width) for size, width in zip(x.shape, widths, strict=True)]
    groups = merge_unchanged(x.shape, shape)
    if len(groups) > _MAX_PAD_OR_SLICE_AXES:
        first = np.zeros_like(widths)
        axis = int(np.argmax(np.not_equal(x.shape, shape)))
        first[axis] = widths[axis]
        return pad(pad(x, first.tolist(), value), (widths - first).tolist(), value)
    amounts = x.graph.integers([np.sum(widths[group], axis=0) for group in groups])
    compact = x.reshape(*merged_shape(x.shape, groups))
    if value:
        output = compact.apply("PADV2", amounts, x.graph.constant([value]), shape=merged_shape(shape, groups))
    else:
        output = compact.apply("PAD", amounts, shape=merged_shape(shape, groups))
    inner = [slice(before, before + size) for size, (before, _) in zip(x.shape, widths, strict=True)]
    return record(output.reshape(*shape), (x, lambda d: slice_axes(d, inner)))


def slice_axes(x: Tensor, parts: Sequence[slice]) -> Tensor:
    """Slice the first axes, as NumPy does."""
    ranges = [range(size) for size in x.shape]
    for axis, part in enumerate(parts):
        ranges[axis] = ranges[axis][part]
        if len(ranges[axis]) > 1 and ranges[axis].step < 0:
            x = take(x, axis, ranges[axis])
            ranges[axis] = range(x.shape[axis])
    shape = tuple(len(indices) for indices in ranges)
    if shape == x.shape:
        return x
    if not all(shape):
        raise ValueError("a slice is empty")
    if len(merge_unchanged(x.shape, shape)) > _MAX_PAD_OR_SLICE_AXES:
        for axis, indices in enumerate(ranges):
            x = slice_axis(x, axis, indices[0], indices[-1] + 1, abs(indices.step))
        return x
    starts = [indices.start for indices in ranges]
    steps = [indices.step if len(indices) > 1 else 1 for indices in ranges]

    def gradient(grad: Tensor) -> Tensor:
        for axis, step in enumerate(steps):
            grad = dilate(grad, axis, step)
        ends = np.subtract(x.shape, starts) - grad.shape
        return pad(grad, list(zip(starts, ends, strict=True)))

    return record(_slice(x, starts, steps, shape), (x, gradient))


def _slice(x: Tensor, starts: Sequence[int], steps: Sequence[int], shape: tuple[int, ...]) -> Tensor:
    graph = x.graph
    groups = merge_unchanged(x.shape, shape)
    compact = x.reshape(*merged_shape(x.shape, groups))
    sizes = merged_shape(shape, groups)
    begin = np.array([sum(starts[group]) for group in groups])
    strides = np.array([max(steps[group]) for group in groups])
    declared = graph.declared_shape(x.stored, sizes)
    if strides.max() == 1:
        return compact.apply("SLICE", graph.integers(begin), graph.integers(declared), shape=sizes).reshape(*shape)
    end = begin + np.subtract(sizes, 1) * strides + 1
    to_the_end = options("StridedSlice", endMask=int(declared[0] < 0))
    bounds = graph.integers(begin), graph.integers(end), graph.integers(strides)
    return compact.apply("STRIDED_SLICE", *bounds, shape=sizes, options=to_the_end).reshape(*shape)


def slice_axis(x: Tensor, axis: int, start: int, stop: int | None, step: int = 1) -> Tensor:
    """Slice one axis."""
    return slice_axes(x, [*[slice(None)] * axis, slice(start, stop, step)])


def dilate(x: Tensor, axis: int, step: int) -> Tensor:
    """Insert ``step - 1`` zeros between the elements along an axis."""
    if step == 1:
        return x
    before = x.shape[:axis]
    length = x.shape[axis]
    after = x.shape[axis + 1 :]
    spaced = pad(x.reshape(-1, 1, math.prod(after)), [(0, 0), (0, step - 1), (0, 0)])
    return slice_axis(spaced.reshape(*before, length * step, *after), axis, 0, (length - 1) * step + 1)


def concatenate(parts: Sequence[Tensor], axis: int) -> Tensor:
    """Join tensors along an axis. A constant with a first axis of length 1 is repeated for each example."""
    if len(parts) == 1:
        return parts[0]
    if axis:
        examples = max(part.shape[0] for part in parts)
        parts = [broadcast(part, (examples, *part.shape[1:])) for part in parts]
    first = parts[0]
    ends = np.cumsum([0, *(part.shape[axis] for part in parts)]).tolist()
    shape = (*first.shape[:axis], ends[-1], *first.shape[axis + 1 :])
    groups = merge_unchanged(first.shape, shape)
    concat_options = options(
        "Concatenation", axis=next(index for index, group in enumerate(groups) if axis < group.stop)
    )
    values = [part.reshape(*merged_shape(part.shape, groups)).value for part in parts]
    output = Tensor.of(
        first.graph, first.graph.compute("CONCATENATION", values, merged_shape(shape, groups), concat_options)
    )

    def gradient(index: int) -> Gradient:
        return lambda d: slice_axis(d, axis, ends[index], ends[index + 1])

    return record(output.reshape(*shape), *((part, gradient(index)) for index, part in enumerate(parts)))


def take(x: Tensor, axis: int, indices: Any) -> Tensor:
    """Select elements along an axis by constant indices, which may repeat and may have several axes."""
    flat_indices = np.ravel(indices)
    length = x.shape[axis]
    if not 0 <= flat_indices.min() <= flat_indices.max() < length:
        raise ValueError(f"an index is outside an axis of length {length}")
    lines = x.reshape(-1, length, math.prod(x.shape[axis + 1 :]))
    shape = lines.shape[0], len(flat_indices), lines.shape[2]
    output = lines.apply("GATHER", x.graph.integers(flat_indices), shape=shape, options=options("Gather", axis=1))

    def gradient(grad: Tensor) -> Tensor:
        # TFLite has no fast scatter. Instead, each element gathers and sums the gradients of the positions that
        # selected it. Unused entries point to an appended zero.
        sources = np.full((length, np.bincount(flat_indices).max()), len(flat_indices))
        used = np.zeros(length, int)
        for position, element in enumerate(flat_indices):
            sources[element, used[element]] = position
            used[element] += 1
        return reduce_sum(take(pad(grad, [(0, 0), (0, 1), (0, 0)]), 1, sources), [2])

    return record(output, (x, gradient)).reshape(*x.shape[:axis], *np.shape(indices), *x.shape[axis + 1 :])
