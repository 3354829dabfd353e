"""Primitives that move elements, each with its gradient. None may change the axis of the examples in a free graph."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, Final

import numpy as np

from fleetfed.models.autodiff.axes import merge_unchanged, merged
from fleetfed.models.autodiff.graph import options
from fleetfed.models.autodiff.tensor import Gradient, Tensor, record, spread, total

_MAX_AXES: Final = 5
"""Of a tensor that the runtimes pad or slice."""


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
    moves = [sources.index(run) for run in runs]
    moved_sizes = tuple(sizes[at] for at in moves)
    output = x.reshape(*sizes).apply("TRANSPOSE", x.graph.integers(moves), shape=moved_sizes)
    return record(output, (x, lambda d: transpose(d, *np.argsort(moves)))).reshape(*shape)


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
    if len(groups) > _MAX_AXES:
        first = np.zeros_like(widths)
        axis = int(np.argmax(np.not_equal(x.shape, shape)))
        first[axis] = widths[axis]
        return pad(pad(x, first.tolist(), value), (widths - first).tolist(), value)
    amounts = x.graph.integers([np.sum(widths[group], axis=0) for group in groups])
    compact = x.reshape(*merged(x.shape, groups))
    if value:
        output = compact.apply("PADV2", amounts, x.graph.constant([value]), shape=merged(shape, groups))
    else:
        output = compact.apply("PAD", amounts, shape=merged(shape, groups))
    inner = [slice(before, before + size) for size, (before, _) in zip(x.shape, widths, strict=True)]
    return record(output.reshape(*shape), (x, lambda d: cut(d, inner)))


def cut(x: Tensor, parts: Sequence[slice]) -> Tensor:
    """Slice the first axes, as NumPy does."""
    ranges = [range(size) for size in x.shape]
    for axis, part in enumerate(parts):
        ranges[axis] = ranges[axis][part]
        if len(ranges[axis]) > 1 and ranges[axis].step < 0:
            x = take(x, axis, ranges[axis])
            ranges[axis] = range(x.shape[axis])
    shape = tuple(len(each) for each in ranges)
    if shape == x.shape:
        return x
    if not all(shape):
        raise ValueError("a slice is empty")
    if len(merge_unchanged(x.shape, shape)) > _MAX_AXES:
        for axis, kept in enumerate(ranges):
            x = cut_axis(x, axis, kept[0], kept[-1] + 1, abs(kept.step))
        return x
    starts = [each.start for each in ranges]
    steps = [each.step if len(each) > 1 else 1 for each in ranges]

    def gradient(flow: Tensor) -> Tensor:
        for axis, step in enumerate(steps):
            flow = dilate(flow, axis, step)
        ends = np.subtract(x.shape, starts) - flow.shape
        return pad(flow, list(zip(starts, ends, strict=True)))

    return record(_slice(x, starts, steps, shape), (x, gradient))


def _slice(x: Tensor, starts: Sequence[int], steps: Sequence[int], shape: tuple[int, ...]) -> Tensor:
    graph = x.graph
    groups = merge_unchanged(x.shape, shape)
    compact = x.reshape(*merged(x.shape, groups))
    sizes = merged(shape, groups)
    begin = np.array([sum(starts[group]) for group in groups])
    strides = np.array([max(steps[group]) for group in groups])
    declared = graph.declared(x.stored, sizes)
    if strides.max() == 1:
        return compact.apply("SLICE", graph.integers(begin), graph.integers(declared), shape=sizes).reshape(*shape)
    end = begin + np.subtract(sizes, 1) * strides + 1
    to_the_end = options("StridedSlice", endMask=int(declared[0] < 0))
    bounds = graph.integers(begin), graph.integers(end), graph.integers(strides)
    return compact.apply("STRIDED_SLICE", *bounds, shape=sizes, options=to_the_end).reshape(*shape)


def cut_axis(x: Tensor, axis: int, start: int, stop: int | None, step: int = 1) -> Tensor:
    """Slice one axis."""
    return cut(x, [*[slice(None)] * axis, slice(start, stop, step)])


def dilate(x: Tensor, axis: int, step: int) -> Tensor:
    """Insert ``step - 1`` zeros between the elements along an axis."""
    if step == 1:
        return x
    before = x.shape[:axis]
    length = x.shape[axis]
    after = x.shape[axis + 1 :]
    spaced = pad(x.reshape(-1, 1, math.prod(after)), [(0, 0), (0, step - 1), (0, 0)])
    return cut_axis(spaced.reshape(*before, length * step, *after), axis, 0, (length - 1) * step + 1)


def concatenate(parts: Sequence[Tensor], axis: int) -> Tensor:
    """Join tensors along an axis. A constant with a first axis of length 1 is repeated for each example."""
    if len(parts) == 1:
        return parts[0]
    if axis:
        examples = max(each.shape[0] for each in parts)
        parts = [spread(each, (examples, *each.shape[1:])) for each in parts]
    first = parts[0]
    ends = np.cumsum([0, *(each.shape[axis] for each in parts)]).tolist()
    shape = (*first.shape[:axis], ends[-1], *first.shape[axis + 1 :])
    groups = merge_unchanged(first.shape, shape)
    joined = options("Concatenation", axis=next(at for at, group in enumerate(groups) if axis < group.stop))
    values = [each.reshape(*merged(each.shape, groups)).value for each in parts]
    output = Tensor.of(first.graph, first.graph.compute("CONCATENATION", values, merged(shape, groups), joined))

    def gradient(at: int) -> Gradient:
        return lambda d: cut_axis(d, axis, ends[at], ends[at + 1])

    return record(output.reshape(*shape), *((each, gradient(at)) for at, each in enumerate(parts)))


def take(x: Tensor, axis: int, indices: Any) -> Tensor:
    """Select elements along an axis by constant indices, which may repeat and may have several axes."""
    places = np.ravel(indices)
    length = x.shape[axis]
    if not 0 <= places.min() <= places.max() < length:
        raise ValueError(f"an index is outside an axis of length {length}")
    lines = x.reshape(-1, length, math.prod(x.shape[axis + 1 :]))
    shape = lines.shape[0], len(places), lines.shape[2]
    output = lines.apply("GATHER", x.graph.integers(places), shape=shape, options=options("Gather", axis=1))

    def gradient(flow: Tensor) -> Tensor:
        # TFLite has no fast scatter. So each element gathers from the places that took it, or else an added zero.
        sources = np.full((length, np.bincount(places).max()), len(places))
        used = np.zeros(length, int)
        for place, element in enumerate(places):
            sources[element, used[element]] = place
            used[element] += 1
        return total(take(pad(flow, [(0, 0), (0, 1), (0, 0)]), 1, sources), [2])

    return record(output, (x, gradient)).reshape(*x.shape[:axis], *np.shape(indices), *x.shape[axis + 1 :])
