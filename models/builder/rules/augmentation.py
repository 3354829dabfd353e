"""Random image augmentations. They are forward-only, because nothing before them is trained."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import tensorflow as tf

from fleetfed.models.builder.node import Node
from fleetfed.models.builder.rules.table import forward

Tensor = Any


def _reflected(position: Tensor, size: int) -> Tensor:
    position = (position + 0.5) * (0.5 / size)
    return size - tf.abs((position - tf.floor(position)) * (2.0 * size) - size) - 0.5


def _wrapped(position: Tensor, size: int) -> Tensor:
    """Wrap a position around as TensorFlow does, which counts the repetitions in units of ``size - 1`` pixels."""
    turns = tf.floor(tf.abs(position) / max(size - 1, 1))
    return tf.where(
        position < 0.0,
        position + size * (turns + 1.0),
        tf.where(position > size - 1.0, position - size * turns, position),
    )


_POSITION_MAPPER_BY_FILL_MODE: dict[str, Callable[[Tensor, int], Tensor]] = {
    "REFLECT": _reflected,
    "WRAP": _wrapped,
    "NEAREST": lambda position, _: position,
}
"""Each function maps a position outside the image to the one inside it that supplies the pixel."""


@forward("ImageProjectiveTransformV3")
def project(node: Node) -> Tensor:
    """Rotate, shift or zoom images: find each pixel's source position, and interpolate the four pixels around it."""
    batch, *size, channels = node.shapes[0]
    pixels = np.mgrid[tuple(slice(int(length)) for length in node.constant(2))].astype(np.float32)
    down, right = pixels.reshape(2, 1, -1)
    t = [node[1][:, number : number + 1] for number in range(8)]
    depth = t[6] * right + t[7] * down + 1.0
    positions = [(t[3] * right + t[4] * down + t[5]) / depth, (t[0] * right + t[1] * down + t[2]) / depth]
    fill = node[3]
    border = node.attribute("fill_mode")
    if border != "CONSTANT":
        positions = [
            tf.clip_by_value(_POSITION_MAPPER_BY_FILL_MODE[border](position, length), 0.0, length - 1.0)
            for position, length in zip(positions, size, strict=True)
        ]
    images = tf.reshape(node[0] - fill, [batch, -1, channels])
    nearest = node.attribute("interpolation") == "NEAREST"
    corners = [tf.floor(position + 0.5 if nearest else position) for position in positions]
    total = tf.zeros([])
    for row, column in [(0, 0)] if nearest else [(0, 0), (0, 1), (1, 0), (1, 1)]:
        share = tf.ones([])
        index = tf.zeros([])
        for position, corner, step, length in zip(positions, corners, (row, column), size, strict=True):
            neighbor = corner + float(step)
            inside = tf.clip_by_value(neighbor, 0.0, length - 1.0)
            # Pixels outside the image get weight 0. The fill value was subtracted, and is added back at the end.
            share *= 1.0 - tf.minimum(tf.abs(neighbor - inside), 1.0)
            share *= 1.0 if nearest else 1.0 - tf.abs(position - neighbor)
            index = index * length + inside
        total += tf.expand_dims(share, -1) * tf.gather(images, tf.cast(index, tf.int32), batch_dims=1)
    return tf.reshape(total + fill, [batch, *pixels.shape[1:], channels])


@forward("RGBToHSV")
def rgb_to_hsv(node: Node) -> Tensor:
    red, green, blue = tf.split(node[0], 3, -1)
    value = tf.maximum(tf.maximum(red, green), blue)
    span = value - tf.minimum(tf.minimum(red, green), blue)
    safe_span = tf.maximum(span, 1e-30)
    hue = tf.where(
        tf.equal(red, value),
        (green - blue) / safe_span,
        tf.where(tf.equal(green, value), 2.0 + (blue - red) / safe_span, 4.0 + (red - green) / safe_span),
    )
    hue = tf.where(hue < 0.0, hue + 6.0, hue) * (1 / 6)
    return tf.concat([hue, span / tf.maximum(value, 1e-30), value], -1)


@forward("HSVToRGB")
def hsv_to_rgb(node: Node) -> Tensor:
    hue, saturation, value = tf.split(node[0], 3, -1)
    hue *= 6.0
    distances = [tf.abs(hue - 3.0) - 1.0, 2.0 - tf.abs(hue - 2.0), 2.0 - tf.abs(hue - 4.0)]
    colors = [tf.clip_by_value(distance, 0.0, 1.0) for distance in distances]
    return tf.concat([(1.0 - saturation + saturation * color) * value for color in colors], -1)
