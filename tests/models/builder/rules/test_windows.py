"""Window geometry matches TensorFlow's padding and strides."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from fleetfed_testing.gradient_cases import MARKS, tf

from fleetfed.models.builder.node import Node
from fleetfed.models.builder.replay import Replay
from fleetfed.models.builder.rules.windows import Axis, covered_region, dilate_and_pad, windows
from fleetfed.models.builder.trace import Program

pytestmark = MARKS
IMAGE, SIZE = (1, 7, 8, 1), (2, 3)
geometries = pytest.mark.parametrize(
    ("strides", "padding"), [((1, 1), "SAME"), ((2, 2), "SAME"), ((2, 3), "VALID"), ((4, 4), "SAME")], ids=str
)


def sums(x: Any, strides: tuple[int, int], padding: str) -> Any:
    """Return the sum of each window."""
    return tf.nn.conv2d(x, tf.ones((*SIZE, 1, 1)), strides, padding)


def axes_of(strides: tuple[int, int], padding: str) -> tuple[Axis, Axis]:
    program = Program(lambda x: [sums(x, strides, padding)], [], [tf.TensorSpec(IMAGE)])
    (convolution,) = (operation for operation in program.operations if operation.type == "Conv2D")
    return windows(Node(Replay(program, lambda _: None), convolution), IMAGE[1:3], SIZE)


def image() -> Any:
    return tf.reshape(tf.range(1.0, 57.0), IMAGE)


@geometries
def test_the_covered_part_of_an_image_needs_no_more_padding(strides: tuple[int, int], padding: str) -> None:
    axes = axes_of(strides, padding)
    covered = covered_region(image(), axes)
    assert covered.shape[1:3] == [axis.span for axis in axes]
    assert np.array_equal(sums(covered, strides, "VALID"), sums(image(), strides, padding))


@geometries
def test_window_sums_of_the_dilated_gradient_match_conv2d_transpose(strides: tuple[int, int], padding: str) -> None:
    flow = sums(image(), strides, padding)
    expected = tf.nn.conv2d_transpose(flow, tf.ones((*SIZE, 1, 1)), IMAGE, strides, padding)
    assert np.array_equal(sums(dilate_and_pad(flow, axes_of(strides, padding)), (1, 1), "VALID"), expected)
