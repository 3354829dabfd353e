"""Elementwise operators, activations and reductions."""

from __future__ import annotations

import math
import operator
from collections.abc import Callable
from functools import partial, reduce
from typing import Final

import numpy as np

from fleetfed.models.autodiff import functions as f
from fleetfed.models.autodiff.graph import options
from fleetfed.models.autodiff.products import matmul
from fleetfed.models.autodiff.tensor import Tensor, record, reduce_sum, sign, unary
from fleetfed.models.importer.rules.table import OPERATOR_RULES, Call, aligned, axis_of, rule

_ERFC_COEFFICIENTS: Final = (1.061405429, -1.453152027, 1.421413741, -0.284496736, 0.254829592)
"""The polynomial of Abramowitz and Stegun, 7.1.26. Its error is below 1.5e-7."""

_ELEMENTWISE_FUNCTIONS: Final[dict[str, Callable[..., Tensor]]] = {
    "ABS": f.absolute,
    "ADD": operator.add,
    "ADD_N": lambda *terms: reduce(operator.add, terms),
    "CEIL": partial(unary, "CEIL"),
    "COS": f.cos,
    "DIV": operator.truediv,
    "ELU": lambda x: f.relu(x) + f.exp(x - f.relu(x)) - 1.0,
    "EQUAL": lambda a, b: 1.0 - f.step(f.absolute(a - b)),
    "EXP": f.exp,
    "FLOOR": partial(unary, "FLOOR"),
    "GREATER": lambda a, b: f.step(a - b),
    "GREATER_EQUAL": lambda a, b: 1.0 - f.step(b - a),
    "HARD_SWISH": lambda x: x * f.clip(x + 3.0, 0.0, 6.0) * (1 / 6),
    "LESS": lambda a, b: f.step(b - a),
    "LESS_EQUAL": lambda a, b: 1.0 - f.step(a - b),
    "LOG": f.log,
    "LOGICAL_AND": operator.mul,
    "LOGICAL_NOT": lambda x: 1.0 - x,
    "LOGICAL_OR": f.maximum,
    "LOGISTIC": f.sigmoid,
    "LOG_SOFTMAX": f.log_softmax,
    "MAXIMUM": f.maximum,
    "MINIMUM": lambda a, b: -f.maximum(-a, -b),
    "MUL": operator.mul,
    "NEG": operator.neg,
    "NOT_EQUAL": lambda a, b: f.step(f.absolute(a - b)),
    "POW": f.power,
    "PRELU": lambda x, slope: f.relu(x) + f.clip(x, -math.inf, 0.0) * slope,
    "RELU": f.relu,
    "RELU6": lambda x: f.clip(x, 0.0, 6.0),
    "RELU_0_TO_1": lambda x: f.clip(x, 0.0, 1.0),
    "RELU_N1_TO_1": lambda x: f.clip(x, -1.0, 1.0),
    "ROUND": partial(unary, "ROUND"),
    "RSQRT": f.rsqrt,
    "SELECT_V2": lambda condition, a, b: condition * a + (1.0 - condition) * b,
    "SIGN": sign,
    "SIN": f.sin,
    "SQRT": f.sqrt,
    "SQUARE": f.square,
    "SQUARED_DIFFERENCE": lambda a, b: f.square(a - b),
    "SUB": operator.sub,
    "TANH": f.tanh,
}


def _elementwise(function: Callable[..., Tensor], call: Call, *operands: Tensor) -> Tensor:
    return function(*aligned(*operands))


OPERATOR_RULES.update({kind: partial(_elementwise, function) for kind, function in _ELEMENTWISE_FUNCTIONS.items()})


@rule("CAST")
def cast(call: Call, x: Tensor) -> Tensor:
    source = call.network.tensors[call.node.inputs[0]].dtype
    target = call.network.tensors[call.node.outputs[0]].dtype
    if target.kind == "b":
        return f.step(f.absolute(x))
    if target.kind in "iu" and source.kind == "f":
        return sign(x) * unary("FLOOR", f.absolute(x))
    return x


@rule("SELECT")
def select(call: Call, condition: Tensor, a: Tensor, b: Tensor) -> Tensor:
    """Unlike in SELECT_V2, a condition with fewer axes is aligned with the leading axes of the values."""
    missing = len(a.shape) - len(condition.shape)
    return _ELEMENTWISE_FUNCTIONS["SELECT_V2"](condition.reshape(*condition.shape, *[1] * missing), a, b)


@rule("LEAKY_RELU")
def leaky_relu(call: Call, x: Tensor) -> Tensor:
    slope = float(call["alpha"])
    return f.relu(x) * (1 - slope) + x * slope


@rule("GELU")
def gelu(call: Call, x: Tensor) -> Tensor:
    if call["approximate"]:
        return x * (f.tanh(x * (f.square(x) * 0.044715 + 1.0) * math.sqrt(2 / math.pi)) + 1.0) * 0.5
    t = 1.0 / (unary("ABS", x) * (0.3275911 / math.sqrt(2)) + 1.0)
    polynomial = t * _ERFC_COEFFICIENTS[0]
    for coefficient in _ERFC_COEFFICIENTS[1:]:
        polynomial = t * (polynomial + coefficient)
    density = f.exp(unary("SQUARE", x) * -0.5)
    share = sign(x) * (0.5 - polynomial * density * 0.5) + 0.5
    return x * record(share, (x, lambda d: d * density * (1 / math.sqrt(2 * math.pi))))


@rule("SOFTMAX")
def softmax(call: Call, x: Tensor) -> Tensor:
    return f.softmax(x if call["beta"] == 1 else x * call["beta"])


@rule("L2_NORMALIZATION")
def l2_normalization(call: Call, x: Tensor) -> Tensor:
    return x * f.rsqrt(f.maximum(reduce_sum(f.square(x), [-1]), 1e-12))


@rule("LOCAL_RESPONSE_NORMALIZATION")
def local_response_normalization(call: Call, x: Tensor) -> Tensor:
    channels = np.arange(x.shape[-1])
    is_near = np.abs(np.subtract.outer(channels, channels)) <= call["radius"]
    rows = x.reshape(-1, len(channels))
    energy = matmul(f.square(rows), Tensor.of(x.graph, is_near * call["alpha"])) + call["bias"]
    return rows * f.power(energy, Tensor.of(x.graph, -call["beta"]))


@rule("CUMSUM")
def cumulative_sum(call: Call, x: Tensor, _: Tensor) -> Tensor:
    axis = axis_of(x, call.constant(1).item())
    lines = x.reshape(-1, x.shape[axis], math.prod(x.shape[axis + 1 :]))

    def accumulate(values: Tensor, *, reverse: bool) -> Tensor:
        order = options("Cumsum", exclusive=call["exclusive"], reverse=reverse)
        return values.apply("CUMSUM", x.graph.integers(1), shape=lines.shape, options=order)

    return record(accumulate(lines, reverse=call["reverse"]), (x, partial(accumulate, reverse=not call["reverse"])))


@rule("SUM")
def sum_(call: Call, x: Tensor, _: Tensor) -> Tensor:
    return reduce_sum(x, _reduced_axes(call, x))


@rule("MEAN")
def mean(call: Call, x: Tensor, _: Tensor) -> Tensor:
    summed = reduce_sum(x, _reduced_axes(call, x))
    return summed * (summed.size / x.size)


@rule("REDUCE_MAX", "REDUCE_ANY")
def reduce_max(call: Call, x: Tensor, _: Tensor) -> Tensor:
    return reduce(f.reduce_max, _reduced_axes(call, x), x)


@rule("REDUCE_MIN", "REDUCE_ALL")
def reduce_min(call: Call, x: Tensor, axes: Tensor) -> Tensor:
    return -reduce_max(call, -x, axes)


def _reduced_axes(call: Call, x: Tensor) -> list[int]:
    return [axis_of(x, axis) for axis in np.ravel(call.constant(1))]
