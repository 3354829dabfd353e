"""Elementwise functions and softmax, each with its gradient."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from fleetfed.models.autodiff.graph import options
from fleetfed.models.autodiff.tensor import Tensor, broadcasting, elementwise, record, reduce_sum, sign, unary

_OPERATOR_BY_CLIP_RANGE: Final = {(0.0, math.inf): "RELU", (0.0, 6.0): "RELU6", (-1.0, 1.0): "RELU_N1_TO_1"}


def _primitive(kind: str, slope: Callable[[Tensor, Tensor], Tensor]) -> Callable[[Tensor], Tensor]:
    """Return the function of an operator whose derivative at x, with the output y, is ``slope(x, y)``."""

    def apply(x: Tensor) -> Tensor:
        y = unary(kind, x)
        return record(y, (x, lambda d: d * slope(x, y)))

    return apply


absolute = _primitive("ABS", lambda x, y: sign(x))
cos = _primitive("COS", lambda x, y: -unary("SIN", x))
exp = _primitive("EXP", lambda x, y: y)
log = _primitive("LOG", lambda x, y: 1.0 / x)
rsqrt = _primitive("RSQRT", lambda x, y: y * y * y * -0.5)
sigmoid = _primitive("LOGISTIC", lambda x, y: y * (1.0 - y))
sin = _primitive("SIN", lambda x, y: unary("COS", x))
sqrt = _primitive("SQRT", lambda x, y: 0.5 / maximum(y, 1e-12))
square = _primitive("SQUARE", lambda x, y: x * 2.0)
tanh = _primitive("TANH", lambda x, y: 1.0 - y * y)


def step(x: Tensor) -> Tensor:
    """Return 1 where x is positive, and 0 elsewhere."""
    return sign(unary("RELU", x))


def clip(x: Tensor, low: float, high: float) -> Tensor:
    """Clamp each element to a range. Either end may be infinite."""
    if (low, high) in _OPERATOR_BY_CLIP_RANGE:
        y = unary(_OPERATOR_BY_CLIP_RANGE[low, high], x)
    else:
        y = x
        if low == 0:
            y = unary("RELU", y)
        elif low > -math.inf:
            y = elementwise("MAXIMUM", y, Tensor.of(x.graph, low))
        if high < math.inf:
            y = elementwise("MINIMUM", y, Tensor.of(x.graph, high))

    def gradient(grad: Tensor) -> Tensor:
        # The output lies in the range, so the product of its distances from the ends is 0 only where it was clipped.
        distances = []
        if low > -math.inf:
            distances.append(y - low if low else y)
        if high < math.inf:
            distances.append(high - y)
        return grad * sign(math.prod(distances[1:], start=distances[0]))

    return x if y is x else record(y, (x, gradient))


def relu(x: Tensor) -> Tensor:
    """Replace negative elements by 0."""
    return clip(x, 0.0, math.inf)


def maximum(a: Tensor, other: Tensor | float) -> Tensor:
    """Return the larger of each pair of elements. The gradient of a tie goes to ``a``, as in TensorFlow."""
    b = Tensor.of(a.graph, other)
    y: Tensor = broadcasting("MAXIMUM", a, b, lambda d: d - d * sign(y - a), lambda d: d * sign(y - a))
    return y


def power(x: Tensor, exponent: Tensor) -> Tensor:
    """Raise each element to a power."""

    def base_gradient(grad: Tensor) -> Tensor:
        return grad * exponent * elementwise("POW", x, exponent - 1.0)

    y: Tensor = broadcasting("POW", x, exponent, base_gradient, lambda d: d * y * log(x))
    return y


def softplus(x: Tensor) -> Tensor:
    """Return ``log(1 + exp(x))`` without overflow."""
    y = unary("RELU", x) + log(exp(-unary("ABS", x)) + 1.0)
    return record(y, (x, lambda d: d * sigmoid(x)))


def softmax(x: Tensor) -> Tensor:
    """Normalize the exponentials along the last axis."""
    rows = x.reshape(-1, x.shape[-1])
    y = rows.apply("SOFTMAX", shape=rows.shape, options=options("Softmax", beta=1.0))
    return record(y, (x, lambda d: y * (d - reduce_sum(d * y, [1])))).reshape(*x.shape)


def log_softmax(x: Tensor) -> Tensor:
    """Return the logarithm of `softmax` without underflow."""
    rows = x.reshape(-1, x.shape[-1])
    y = rows.apply("LOG_SOFTMAX", shape=rows.shape)
    return record(y, (x, lambda d: d - exp(y) * reduce_sum(d, [1]))).reshape(*x.shape)


def reduce_max(x: Tensor, axis: int) -> Tensor:
    """Return the maximum along an axis, which is kept with length 1. Ties share the gradient, as in TensorFlow."""
    lines = x.reshape(-1, x.shape[axis], math.prod(x.shape[axis + 1 :]))
    shape = lines.shape[0], 1, lines.shape[2]
    y = lines.apply("REDUCE_MAX", x.graph.integers([1]), shape=shape, options=options("Reducer", keepDims=True))

    def gradient(grad: Tensor) -> Tensor:
        is_largest = 1.0 - sign(y - lines)
        return is_largest * (grad / reduce_sum(is_largest, [1]))

    return record(y, (x, gradient)).reshape(*x.shape[:axis], 1, *x.shape[axis + 1 :])
