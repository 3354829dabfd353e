"""Matrix products, table lookups and convolutions, each with its gradient."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np
from ai_edge_litert.schema_py_generated import Padding
from numpy.typing import NDArray

from fleetfed.models.autodiff.graph import Value, options
from fleetfed.models.autodiff.shapes import concatenate, dilate, pad, slice_axes, slice_axis, transpose
from fleetfed.models.autodiff.tensor import Gradient, Tensor, broadcast, elementwise, record, reduce_sum

_MAX_DEPTHWISE_CHANNELS: Final = 4096
"""Both runtimes hang on a depthwise convolution with a non-constant kernel and more than 4,832 channels."""
_IMAGE_PATCH_VALUES_PER_CHUNK: Final = 1 << 19
"""A convolution's patches are gathered in chunks of this size, unless that exceeds `_MAX_IMAGE_PATCH_CHUNKS` chunks."""
_MAX_IMAGE_PATCH_CHUNKS: Final = 4


def matmul(a: Tensor, b: Tensor, *, transpose_a: bool = False, transpose_b: bool = False) -> Tensor:
    """Multiply two matrices, or two stacks of matrices with the same number of axes."""
    # With a transposed left side, tflite-runtime 2.14 broadcasts wrongly, so broadcast explicitly.
    stack = np.broadcast_shapes(a.shape[:-2], b.shape[:-2])
    a = broadcast(a, stack + a.shape[-2:])
    b = broadcast(b, stack + b.shape[-2:])
    if len(stack) > 1:
        a = a.reshape(-1, *a.shape[-2:])
        b = b.reshape(-1, *b.shape[-2:])
    rows, inner = reversed(a.shape[-2:]) if transpose_a else a.shape[-2:]
    other_inner, columns = reversed(b.shape[-2:]) if transpose_b else b.shape[-2:]
    if inner != other_inner:
        raise ValueError(f"matrices with {inner} columns and {other_inner} rows cannot be multiplied")

    def gradient_a(grad: Tensor) -> Tensor:
        if transpose_a:
            return matmul(b, grad, transpose_a=transpose_b, transpose_b=True)
        return matmul(grad, b, transpose_b=not transpose_b)

    def gradient_b(grad: Tensor) -> Tensor:
        if transpose_b:
            return matmul(grad, a, transpose_a=True, transpose_b=transpose_a)
        return matmul(a, grad, transpose_a=not transpose_a)

    transposed = options("BatchMatMul", adjX=bool(transpose_a), adjY=bool(transpose_b))
    product = a.apply("BATCH_MATMUL", b.value, shape=(*a.shape[:-2], rows, columns), options=transposed)
    return record(product, (a, gradient_a), (b, gradient_b)).reshape(*stack, rows, columns)


def one_hot(indices: Tensor, depth: int) -> Tensor:
    """Return a row of ``depth`` zeros with a 1 for each int32 index."""
    graph = indices.graph
    flat = indices.reshape(-1)
    constants = graph.integers(depth), graph.constant(1.0), graph.constant(0.0)
    rows = flat.apply("ONE_HOT", *constants, shape=(flat.size, depth), options=options("OneHot", axis=-1))
    return rows.reshape(*indices.shape, depth)


def look_up(table: Tensor, indices: Tensor) -> Tensor:
    """Return the rows of a matrix for float32 or int32 indices, in the shape (indices, columns)."""
    flat = indices.reshape(-1)
    if flat.stored.dtype != "int32":
        flat = flat.apply("CAST", shape=flat.shape, dtype="int32")
    rows = table.apply("GATHER", flat.value, shape=(flat.size, table.shape[1]), options=options("Gather"))
    return record(rows, (table, lambda d: matmul(one_hot(flat, table.shape[0]), d, transpose_a=True)))


@dataclass(frozen=True, slots=True)
class Window:
    """How a kernel moves over the rows and columns of an image."""

    size: Sequence[int]
    strides: Sequence[int] = (1, 1)
    dilations: Sequence[int] = (1, 1)

    def span(self, axis: int, positions: int = 1) -> int:
        """Return how many rows (axis 0) or columns (axis 1) this many positions cover."""
        return (positions - 1) * self.strides[axis] + (self.size[axis] - 1) * self.dilations[axis] + 1

    def positions(self, image: Tensor) -> tuple[int, ...]:
        """Return the number of positions down and across an image without padding."""
        return tuple((image.shape[axis + 1] - self.span(axis)) // self.strides[axis] + 1 for axis in (0, 1))


def convolve(x: Tensor, kernel: Tensor, bias: Tensor | None, window: Window, *, depthwise: bool = False) -> Tensor:
    """Convolve images without padding.

    Args:
        x: shape (n, height, width, channels).
        kernel: shape (filters, rows, columns, channels), or (1, rows, columns, channels) if it is ``depthwise``.
        bias: one value per filter, or None.
        window: the kernel's size, strides and dilations.
        depthwise: whether each channel has its own filter.
    """
    if kernel.requires_gradient and not depthwise:
        y = _multiply_patches(x, kernel, bias, window)
    else:
        y = _builtin_convolution(x, kernel, bias, window, depthwise)
    kernel_gradient = _depthwise_kernel_gradient if depthwise else _kernel_gradient
    gradients: list[tuple[Tensor, Gradient]] = [
        (x, lambda d: _image_gradient(x, kernel, d, window, depthwise)),
        (kernel, lambda d: kernel_gradient(x, d, window)),
    ]
    if bias is not None:
        gradients.append((bias, lambda d: reduce_sum(d.reshape(-1, bias.size), [0])))
    return record(y, *gradients)


def _builtin_convolution(x: Tensor, kernel: Tensor, bias: Tensor | None, window: Window, depthwise: bool) -> Tensor:
    if depthwise:
        kind = "DEPTHWISE_CONV_2D"
        conv_options = options("DepthwiseConv2D", depthMultiplier=1)
        filters = kernel.shape[3]
    else:
        kind = "CONV_2D"
        conv_options = options("Conv2D")
        filters = kernel.shape[0]
    conv_options.padding = Padding.VALID
    conv_options.strideH, conv_options.strideW = window.strides
    conv_options.dilationHFactor, conv_options.dilationWFactor = window.dilations
    if bias is None:
        bias = Tensor.of(x.graph, np.zeros(filters))
    shape = x.shape[0], *window.positions(x), filters
    return x.apply(kind, kernel.value, bias.reshape(filters).value, shape=shape, options=conv_options)


def _multiply_patches(x: Tensor, kernel: Tensor, bias: Tensor | None, window: Window) -> Tensor:
    """Convolve by a matrix product, because XNNPACK does not accelerate convolutions with a non-constant kernel."""
    filters = kernel.shape[0]
    parts = []
    matrix = kernel.reshape(filters, -1).value
    transposed = options("BatchMatMul", adjY=True)
    for _, patches in _patches(x, window):
        parts.append(patches.apply("BATCH_MATMUL", matrix, shape=(patches.shape[0], filters), options=transposed))
    y = concatenate(parts, 0)
    if bias is not None:
        y = elementwise("ADD", y, bias.reshape(filters))
    return y.reshape(x.shape[0], *window.positions(x), filters)


def _patches(x: Tensor, window: Window) -> Iterator[tuple[slice, Tensor]]:
    """Yield the image patches (im2col) a few examples at a time, because they are much larger than the images.

    Yields:
        The chunk's row range in the full patch matrix, and a row of ``rows * columns * channels`` values for each
        position.
    """
    graph, (examples, height, width, channels) = x.graph, x.shape

    def pixels(counts: Sequence[int], steps: Sequence[int]) -> NDArray[np.int64]:
        return np.add.outer(np.arange(counts[0]) * steps[0] * width, np.arange(counts[1]) * steps[1]).reshape(-1)

    def add(a: Value, b: Value) -> Value:
        return graph.compute("ADD", [a, b], np.broadcast_shapes(a.shape, b.shape), dtype="int32")

    corners = pixels(window.positions(x), window.strides)
    offsets = pixels(window.size, window.dilations)
    chunks = min(
        math.ceil(examples * len(corners) * len(offsets) * channels / _IMAGE_PATCH_VALUES_PER_CHUNK),
        _MAX_IMAGE_PATCH_CHUNKS,
        examples,
    )
    # The indices are computed at run time, so that the file need not store one for each pixel of each patch.
    example_indices = add(graph.integers(corners[:, None]), graph.integers(offsets))
    flat = x.reshape(-1, channels)
    for chunk in np.array_split(np.arange(examples), chunks):
        indices = add(graph.integers(chunk[:, None, None] * height * width), example_indices)
        patches = flat.apply("GATHER", indices, shape=(*indices.shape, channels), options=options("Gather"))
        rows = slice(chunk[0] * len(corners), (chunk[-1] + 1) * len(corners))
        yield rows, patches.reshape(-1, len(offsets) * channels)


def flip(kernel: Tensor) -> Tensor:
    """Reverse the rows and columns of a kernel."""
    taps = kernel.reshape(kernel.shape[0], -1, kernel.shape[3])
    return slice_axis(taps, 1, -1, None, -1).reshape(*kernel.shape)


def _image_gradient(x: Tensor, kernel: Tensor, grad: Tensor, window: Window, depthwise: bool) -> Tensor:
    """Convolve the dilated gradient with the flipped kernel."""
    widths = []
    for axis in (0, 1):
        uncovered = x.shape[axis + 1] - window.span(axis, grad.shape[axis + 1])
        widths.append((window.span(axis) - 1, window.span(axis) - 1 + uncovered))
        grad = dilate(grad, axis + 1, window.strides[axis])
    grad = pad(grad, [(0, 0), *widths, (0, 0)])
    backward_window = Window(window.size, dilations=window.dilations)
    if depthwise:
        return _builtin_convolution(grad, flip(kernel), None, backward_window, depthwise)
    return _multiply_patches(grad, transpose(flip(kernel), 3, 1, 2, 0), None, backward_window)


def _kernel_gradient(x: Tensor, grad: Tensor, window: Window) -> Tensor:
    """Return the kernel's gradient. The patches are gathered again instead of being kept in memory."""
    grad = grad.reshape(-1, grad.shape[3])
    gradient = None
    for rows, patches in _patches(x, window):
        part = matmul(patches, slice_axes(grad, [rows]), transpose_a=True)
        gradient = part if gradient is None else gradient + part
    assert gradient is not None
    return transpose(gradient, 1, 0)


def _depthwise_kernel_gradient(x: Tensor, grad: Tensor, window: Window) -> Tensor:
    """Convolve once, with the gradient as the kernel and one channel for each (example, channel) pair."""
    examples, down, across, channels = grad.shape
    x = slice_axes(x, [slice(None), slice(window.span(0, down)), slice(window.span(1, across))])
    x = transpose(x, 1, 2, 0, 3).reshape(1, *x.shape[1:3], -1)
    grad = transpose(grad, 1, 2, 0, 3).reshape(1, down, across, -1)
    backward_window = Window((down, across), strides=window.dilations, dilations=window.strides)
    parts = []
    for first in range(0, examples * channels, _MAX_DEPTHWISE_CHANNELS):
        last = first + _MAX_DEPTHWISE_CHANNELS
        parts.append(
            convolve(
                slice_axis(x, 3, first, last), slice_axis(grad, 3, first, last), None, backward_window, depthwise=True
            )
        )
    return reduce_sum(concatenate(parts, 3).reshape(-1, examples, channels), [1])
