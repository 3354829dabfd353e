"""Sliding-window geometry, shared by convolutions and pooling."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import tensorflow as tf

from fleetfed.models.builder.node import Node
from fleetfed.models.builder.rules.shapes import dilate

Tensor = Any


@dataclass(frozen=True, slots=True)
class Axis:
    """Windows along the height or the width of an image.

    Attributes:
        length: the image's length in pixels.
        size: a window's length in pixels.
        stride: distance from one window to the next.
        count: number of windows.
        before: pixels of padding before the image. The trailing padding is derived from the other attributes.
    """

    length: int
    size: int
    stride: int
    count: int
    before: int

    @property
    def span(self) -> int:
        """The number of pixels from the start of the first window to the end of the last."""
        return (self.count - 1) * self.stride + self.size


def windows(node: Node, image: Sequence[int], size: Sequence[int]) -> tuple[Axis, Axis]:
    """Read strides and padding of an operation; TensorFlow puts the odd pixel of padding at the end."""
    strides = node.attribute("strides")[1:3]
    same = node.attribute("padding") == "SAME"

    def axis(length: int, size: int, stride: int) -> Axis:
        count = -(-length // stride) if same else (length - size) // stride + 1
        padding = max((count - 1) * stride + size - length, 0) if same else 0
        return Axis(length, size, stride, count, padding // 2)

    return axis(image[0], size[0], strides[0]), axis(image[1], size[1], strides[1])


def covered_region(x: Tensor, axes: Sequence[Axis]) -> Tensor:
    """Return the part of an image that the windows cover: padded, and cropped after the last window."""
    pads = [(axis.before, max(axis.span - axis.before - axis.length, 0)) for axis in axes]
    if any(map(any, pads)):
        x = tf.pad(x, [(0, 0), *pads, (0, 0)])
    down, right = (axis.span for axis in axes)
    return x[:, :down, :right] if tuple(x.shape[1:3]) != (down, right) else x


def dilate_and_pad(grad: Tensor, axes: Sequence[Axis]) -> Tensor:
    """Dilate and pad a gradient, so that a window of the same size at stride 1 collects each pixel's share."""
    wide = dilate(grad, [1, *(axis.stride for axis in axes), 1])
    pads = [
        (axis.size - 1 - axis.before, axis.length + axis.before - spread)
        for axis, spread in zip(axes, wide.shape[1:3], strict=True)
    ]
    return tf.pad(wide, [(0, 0), *pads, (0, 0)])
