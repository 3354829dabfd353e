"""Merge the axes that an operator treats alike, because the runtimes' kernels are fast only for up to four axes."""

from __future__ import annotations

import math
from collections.abc import Hashable, Sequence
from typing import Final

_MAX_AXES: Final = 4


def merge_axes(roles: Sequence[Hashable]) -> list[slice]:
    """Group adjacent axes.

    Args:
        roles: how the operator treats each axis. Axes with equal roles can be merged. None marks an axis of length 1,
            which can be merged with any neighbor.

    Returns:
        The axes of each group. If axis 1 has length 1, it is always merged, because it is the original batch axis.
    """
    excess_axes = len(roles) - _MAX_AXES
    if len(roles) > 1 and roles[1] is None:
        excess_axes = max(excess_axes, 1)
    starts = [0]
    current = roles[0]
    for axis, role in enumerate(roles[1:], 1):
        if excess_axes > 0 and (current is None or role in (None, current)):
            excess_axes -= 1
            if current is None:
                current = role
        else:
            starts.append(axis)
            current = role
    return [slice(start, end) for start, end in zip(starts, [*starts[1:], len(roles)], strict=True)]


def merged_shape(shape: Sequence[int], groups: Sequence[slice]) -> tuple[int, ...]:
    """Return a shape with one axis for each group."""
    return tuple(math.prod(shape[group]) for group in groups)


def merge_unchanged(before: Sequence[int], after: Sequence[int]) -> list[slice]:
    """Group the axes whose length an operator does not change. Each of the others stays in a group of its own."""
    roles: list[Hashable] = []
    for axis, (old, new) in enumerate(zip(before, after, strict=True)):
        if old != new:
            roles.append(axis)
        elif old == 1:
            roles.append(None)
        else:
            roles.append("unchanged")
    return merge_axes(roles)


def merge_broadcast(*shapes: Sequence[int]) -> list[slice]:
    """Group the axes along which the same operands are broadcast. The shapes must have the same rank."""
    roles: list[Hashable] = []
    for sizes in zip(*shapes, strict=True):
        varying = tuple(size > 1 for size in sizes)
        roles.append(varying if any(varying) else None)
    return merge_axes(roles)
