"""A tensor whose arithmetic writes TFLite operators, and the tape for backpropagating through them."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
from ai_edge_litert.schema_py_generated import ActivationFunctionType

from fleetfed.models.autodiff.axes import merge_broadcast, merged_shape
from fleetfed.models.autodiff.graph import Graph, Shape, Value, options

FINITE_INFINITY: Final = 1e30
"""Replaces infinity, whose product with 0 would be NaN."""
_ARITHMETIC_OPERATORS: Final = frozenset({"ADD", "SUB", "MUL", "DIV"})


@dataclass(frozen=True, eq=False, slots=True)
class Tensor:
    """A view of a value in some shape. Reshaping costs nothing until an operator needs the new shape.

    Arithmetic broadcasts as in NumPy, and also takes numbers and arrays.
    """

    graph: Graph
    stored: Value
    shape: Shape

    __array_ufunc__ = None

    @classmethod
    def of(cls, graph: Graph, value: Value | Any) -> Tensor:
        """Return a tensor for a value of the graph, or a float32 constant for a number or an array."""
        if isinstance(value, Tensor):
            return value
        if not isinstance(value, Value):
            value = graph.constant(value)
        return cls(graph, value, value.shape)

    @property
    def value(self) -> Value:
        """The value in this tensor's shape."""
        return self.graph.reshaped(self.stored, self.shape)

    @property
    def size(self) -> int:
        """The number of elements."""
        return math.prod(self.shape)

    @property
    def requires_gradient(self) -> bool:
        """Whether it needs a gradient, because it depends on a weight that is being trained."""
        return self.stored in self.graph.tape

    def reshape(self, *sizes: int) -> Tensor:
        """Return a view in another shape. One size may be -1. Raise `ValueError` if the element count differs."""
        shape = tuple(self.size // -math.prod(sizes) if size == -1 else int(size) for size in sizes)
        if math.prod(shape) != self.size:
            raise ValueError(f"a tensor of shape {self.shape} cannot have the shape {sizes}")
        return Tensor(self.graph, self.stored, shape)

    def apply(self, kind: str, *others: Value, shape: Shape, options: Any = None, dtype: str = "float32") -> Tensor:
        """Return the output of an operator whose first input is this tensor. It has no gradient until `record`."""
        return Tensor.of(self.graph, self.graph.compute(kind, [self.value, *others], shape, options, dtype))

    def __add__(self, other: Any) -> Tensor:
        other = Tensor.of(self.graph, other)
        return broadcasting("ADD", self, other, lambda d: d, lambda d: d)

    def __sub__(self, other: Any) -> Tensor:
        other = Tensor.of(self.graph, other)
        return broadcasting("SUB", self, other, lambda d: d, lambda d: -d)

    def __mul__(self, other: Any) -> Tensor:
        other = Tensor.of(self.graph, other)
        return broadcasting("MUL", self, other, lambda d: d * other, lambda d: d * self)

    def __truediv__(self, other: Any) -> Tensor:
        other = Tensor.of(self.graph, other)
        quotient: Tensor = broadcasting("DIV", self, other, lambda d: d / other, lambda d: -d * quotient / other)
        return quotient

    def __rsub__(self, other: Any) -> Tensor:
        return Tensor.of(self.graph, other) - self

    def __rtruediv__(self, other: Any) -> Tensor:
        return Tensor.of(self.graph, other) / self

    def __neg__(self) -> Tensor:
        return self * -1.0


Gradient = Callable[[Tensor], Tensor]
"""Maps the gradient of an operator's output to that of one input. Only the result's size matters, not its shape."""


def record(output: Tensor, *inputs: tuple[Tensor, Gradient]) -> Tensor:
    """Put the gradient functions of the inputs that require a gradient on the tape, and return the output."""
    differentiable = [(tensor, gradient) for tensor, gradient in inputs if tensor.requires_gradient]

    def pass_back(grad: Tensor) -> list[tuple[Tensor, Tensor]]:
        grad = grad.reshape(*output.shape)
        return [(tensor, gradient(grad)) for tensor, gradient in differentiable]

    if differentiable:
        output.graph.tape[output.stored] = pass_back
    return output


@contextmanager
def no_gradients(graph: Graph) -> Iterator[None]:
    """Record no gradients in the block, for a function that defines a better gradient itself."""
    tape = graph.tape
    graph.tape = {}
    try:
        yield
    finally:
        graph.tape = tape


def watch(weight: Tensor, on_gradient: Callable[[Tensor], None]) -> None:
    """Track a weight. `backward` calls ``on_gradient`` as soon as its gradient is complete, which saves memory."""

    def pass_back(grad: Tensor) -> list[tuple[Tensor, Tensor]]:
        on_gradient(grad.reshape(*weight.shape))
        return []

    weight.graph.tape[weight.stored] = pass_back


def backward(loss: Tensor, grad: Tensor) -> None:
    """Write the gradients of ``sum(loss * grad)`` for all watched weights, and empty the tape."""
    tape = list(loss.graph.tape.items())
    loss.graph.tape.clear()
    gradients = {loss.stored: grad}
    for value, pass_back in reversed(tape):
        if value not in gradients:
            continue
        for source, part in pass_back(gradients.pop(value)):
            if source.stored in gradients:
                part = part + gradients[source.stored].reshape(*part.shape)
            gradients[source.stored] = part


def broadcasting(kind: str, a: Tensor, b: Tensor, gradient_a: Gradient, gradient_b: Gradient) -> Tensor:
    """Apply an elementwise operator to two tensors. The gradients are summed over the axes that were broadcast."""
    output = elementwise(kind, a, b)
    return record(output, (a, lambda d: _unbroadcast(gradient_a(d), a)), (b, lambda d: _unbroadcast(gradient_b(d), b)))


def elementwise(kind: str, a: Tensor, b: Tensor, activation: int = ActivationFunctionType.NONE) -> Tensor:
    """Apply an elementwise operator to two tensors, without a gradient. Only arithmetic can have an activation."""
    shape = np.broadcast_shapes(a.shape, b.shape)
    # If the shapes are equal or one operand is a scalar, using the stored shapes saves two reshapes.
    if a.shape == b.shape:
        left = right = a.stored.shape
    elif b.size == 1:
        left, right = a.stored.shape, b.stored.shape[:1]
    elif a.size == 1:
        left, right = a.stored.shape[:1], b.stored.shape
    else:
        left, right = _with_rank(a.shape, len(shape)), _with_rank(b.shape, len(shape))
        groups = merge_broadcast(left, right)
        # tflite-runtime 2.14 aborts if it must broadcast over more than four axes.
        if len(groups) > 4:
            return elementwise(
                kind, broadcast(a.reshape(*left), shape), broadcast(b.reshape(*right), shape), activation
            )
        left, right = merged_shape(left, groups), merged_shape(right, groups)
    fused = options(kind.title(), fusedActivationFunction=activation) if kind in _ARITHMETIC_OPERATORS else None
    sizes = np.broadcast_shapes(left, right)
    output = a.reshape(*left).apply(kind, b.reshape(*right).value, shape=sizes, options=fused)
    return output.reshape(*shape)


def unary(kind: str, x: Tensor) -> Tensor:
    """Apply an elementwise operator to one tensor, without a gradient."""
    return x.reshape(*x.stored.shape).apply(kind, shape=x.stored.shape).reshape(*x.shape)


def sign(x: Tensor) -> Tensor:
    """Return -1, 0 or 1 for each element. This is a clamped product, since XNNPACK lacks SIGN and comparisons."""
    return elementwise("MUL", x, Tensor.of(x.graph, FINITE_INFINITY), ActivationFunctionType.RELU_N1_TO_1)


def reduce_sum(x: Tensor, axes: Iterable[int]) -> Tensor:
    """Sum over some axes, which are kept with length 1."""
    summed = {axis % len(x.shape) for axis in axes}
    shape = tuple(1 if axis in summed else size for axis, size in enumerate(x.shape))
    if shape == x.shape:
        return x
    groups = merge_broadcast(x.shape, shape)
    before = merged_shape(x.shape, groups)
    after = merged_shape(shape, groups)
    reduced = x.graph.integers(np.flatnonzero(np.not_equal(before, after)))
    output = x.reshape(*before).apply("SUM", reduced, shape=after, options=options("Reducer", keepDims=True))
    return record(output.reshape(*shape), (x, lambda d: broadcast(d, x.shape)))


def broadcast(x: Tensor, shape: Shape) -> Tensor:
    """Broadcast a tensor to a shape of the same rank."""
    # One axis at a time, so that the file holds only short vectors of ones.
    for axis in reversed(range(len(shape))):
        if x.shape[axis] == shape[axis]:
            continue
        ones = (
            _one_per_example(x.graph)
            if axis == 0 and x.graph.has_dynamic_batch
            else Tensor.of(x.graph, np.ones(shape[axis]))
        )
        x = x * ones.reshape(-1, *[1] * (len(shape) - axis - 1))
    return x


def _one_per_example(graph: Graph) -> Tensor:
    first_input = Tensor.of(graph, next(iter(graph.inputs.values()))).reshape(graph.examples, -1)
    return reduce_sum(first_input.apply("CAST", shape=first_input.shape) * 0.0, [1]) + 1.0


def _unbroadcast(grad: Tensor, operand: Tensor) -> Tensor:
    sizes = _with_rank(operand.shape, len(grad.shape))
    return reduce_sum(grad, [axis for axis, size in enumerate(sizes) if size == 1])


def _with_rank(shape: Shape, rank: int) -> Shape:
    return (1,) * (rank - len(shape)) + shape
