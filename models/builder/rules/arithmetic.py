"""Broadcasting arithmetic that is correct and fast on every runtime."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any

import tensorflow as tf

Tensor = Any


def unbroadcast(flow: Tensor, shape: Sequence[int]) -> Tensor:
    """Sum over what broadcasting repeated, so that a gradient has its input's shape."""
    shape = tuple(shape)
    if tuple(flow.shape) == shape:
        return flow
    padded = (1,) * (len(flow.shape) - len(shape)) + shape
    axes = [axis for axis, (repeated, own) in enumerate(zip(flow.shape, padded, strict=True)) if repeated != own]
    return tf.reshape(reduce(tf.reduce_sum, flow, axes), shape)


def multiply(a: Tensor, b: Tensor) -> Tensor:
    """Return a product of at most four axes: with more, and broadcasting, tflite-runtime 2.14 crashes.

    Neighboring axes that are repeated in the same way are merged for it.
    """
    rank = max(len(a.shape), len(b.shape))
    if rank <= 4 or a.shape.as_list() == b.shape.as_list():
        return a * b
    a, b = (tf.reshape(t, [1] * (rank - len(t.shape)) + [-1 if s is None else s for s in t.shape]) for t in (a, b))
    left: list[list[int | None]] = [[]]
    right: list[list[int | None]] = [[]]
    kinds: list[int] = []
    for p, q in zip(a.shape, b.shape, strict=True):
        kind = (p == 1) - (q == 1)
        if kinds and kinds[-1] == kind and None not in (p, q, left[-1][-1], right[-1][-1]):
            left[-1].append(p)
            right[-1].append(q)
        else:
            kinds.append(kind)
            left.append([p])
            right.append([q])

    def merged(groups: list[list[int | None]]) -> list[int]:
        return [-1 if None in group else math.prod(s for s in group if s is not None) for group in groups[1:]]

    shape = [-1 if None in pair else max(pair) for pair in zip(a.shape, b.shape, strict=True)]
    return tf.reshape(tf.reshape(a, merged(left)) * tf.reshape(b, merged(right)), shape)


def subtract(a: Tensor, b: Tensor) -> Tensor:
    """Return a difference; SUB with broadcasting is 25 times slower than ADD in a runtime without XNNPACK.

    With more than four axes both are slow everywhere, and a copy of full size is not.
    """
    if b.shape.rank == a.shape.rank > 4 and b.shape[0] == a.shape[0]:
        a, b = (spread(x, x.shape, tf.broadcast_static_shape(a.shape, b.shape)) for x in (a, b))
    return a - b if a.shape.as_list() == b.shape.as_list() else a + (-b)


def positive(x: Tensor) -> Tensor:
    """Return 1 where x is above 0, else 0. Unlike comparisons and casts, this is vectorized on every runtime."""
    return tf.nn.relu6(x * 1e30) * (1 / 6)


def spread(flow: Tensor, kept: Sequence[int], shape: Sequence[int]) -> Tensor:
    """Repeat along reduced axes, from the shape that has 1 there.

    The converter folds a BROADCAST_TO into the product behind it, which costs nothing then, but `multiply` could not
    save one of more than four axes. Those are tiled from the last axis on, in ever longer runs: a BROADCAST_TO that
    stays goes value by value in LiteRT.
    """
    if len(shape) <= 4:
        return tf.broadcast_to(tf.reshape(flow, kept), shape)
    run = 1
    for before, after in zip(reversed(kept), reversed(shape), strict=True):
        if before != after:
            flow = tf.tile(tf.reshape(flow, [-1, run]), [1, after])
        run *= after or 1
    return tf.reshape(flow, [-1 if size is None else size for size in shape])


def reduce(operation: Callable[..., Tensor], x: Tensor, axes: Sequence[int], *, keepdims: bool = True) -> Tensor:
    """Sum over axes, or take their mean.

    With more than four axes, neighbors are reduced together, leading axes first, so that the rest is vectorized.
    """
    shape = [-1 if size is None else size for size in x.shape]
    if len(shape) <= 4 or (0 in axes and shape[0] == -1):
        return operation(x, axes, keepdims=keepdims)
    kept = [1 if axis in axes else size for axis, size in enumerate(shape) if keepdims or axis not in axes]
    for first in (axis for axis in axes if axis - 1 not in axes):
        last = next(axis for axis in range(first, len(shape) + 1) if axis not in axes)
        x = operation(tf.reshape(x, [-1, math.prod(shape[first:last]), math.prod(shape[last:])]), 1)
    return tf.reshape(x, kept)
