"""Broadcasting arithmetic that is correct and fast on every runtime."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any

import tensorflow as tf

Tensor = Any


def unbroadcast(grad: Tensor, shape: Sequence[int]) -> Tensor:
    """Sum over the broadcast axes, so that a gradient has its input's shape."""
    shape = tuple(shape)
    if tuple(grad.shape) == shape:
        return grad
    padded = (1,) * (len(grad.shape) - len(shape)) + shape
    axes = [
        axis for axis, (repeated, original) in enumerate(zip(grad.shape, padded, strict=True)) if repeated != original
    ]
    return tf.reshape(reduce(tf.reduce_sum, grad, axes), shape)


def multiply(a: Tensor, b: Tensor) -> Tensor:
    """Multiply with at most four axes, because tflite-runtime 2.14 crashes when it broadcasts over more.

    To achieve that, adjacent axes that are broadcast in the same way are merged.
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

    With more than four axes, SUB and ADD are both slow on every runtime, so the operands are expanded to full size
    instead.
    """
    if b.shape.rank == a.shape.rank > 4 and b.shape[0] == a.shape[0]:
        a, b = (broadcast_reduced(x, x.shape, tf.broadcast_static_shape(a.shape, b.shape)) for x in (a, b))
    return a - b if a.shape.as_list() == b.shape.as_list() else a + (-b)


def positive(x: Tensor) -> Tensor:
    """Return 1 where x is above 0, else 0. Unlike comparisons and casts, this is vectorized on every runtime."""
    return tf.nn.relu6(x * 1e30) * (1 / 6)


def broadcast_reduced(grad: Tensor, reduced_shape: Sequence[int], shape: Sequence[int]) -> Tensor:
    """Repeat a tensor along its reduced axes, which have length 1 in ``reduced_shape``.

    The converter folds a BROADCAST_TO into the product that follows, so the broadcast is free. With more than four
    axes, `multiply` could not then prevent the crash. Such tensors are tiled instead, starting with the last axis. An
    unfolded BROADCAST_TO would be slow, because LiteRT copies one value at a time.
    """
    if len(shape) <= 4:
        return tf.broadcast_to(tf.reshape(grad, reduced_shape), shape)
    run = 1
    for before, after in zip(reversed(reduced_shape), reversed(shape), strict=True):
        if before != after:
            grad = tf.tile(tf.reshape(grad, [-1, run]), [1, after])
        run *= after or 1
    return tf.reshape(grad, [-1 if size is None else size for size in shape])


def reduce(operation: Callable[..., Tensor], x: Tensor, axes: Sequence[int], *, keepdims: bool = True) -> Tensor:
    """Sum over axes, or take their mean.

    With more than four axes, adjacent axes are reduced together, leading axes first, so that the rest is vectorized.
    """
    shape = [-1 if size is None else size for size in x.shape]
    if len(shape) <= 4 or (0 in axes and shape[0] == -1):
        return operation(x, axes, keepdims=keepdims)
    result_shape = [1 if axis in axes else size for axis, size in enumerate(shape) if keepdims or axis not in axes]
    for first in (axis for axis in axes if axis - 1 not in axes):
        last = next(axis for axis in range(first, len(shape) + 1) if axis not in axes)
        x = operation(tf.reshape(x, [-1, math.prod(shape[first:last]), math.prod(shape[last:])]), 1)
    return tf.reshape(x, result_shape)
