"""Elementwise operations, with broadcasting for binary ones."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import numpy as np
import tensorflow as tf

from fleetfed.models.builder.node import Node
from fleetfed.models.builder.rules.arithmetic import multiply, positive, subtract, unbroadcast
from fleetfed.models.builder.rules.table import BACKWARD_RULES, Backward, Gradient, backward, forward

Tensor = Any


@forward("Mul")
def mul(node: Node) -> Tensor:
    return multiply(node[0], node[1])


@forward("Sub")
def sub(node: Node) -> Tensor:
    return subtract(node[0], node[1]) if node.operation.inputs[0].dtype.is_floating else node[0] - node[1]


@forward("SquaredDifference")
def squared_difference(node: Node) -> Tensor:
    difference = subtract(node[0], node[1])
    return difference * difference


@forward("BitwiseAnd")
def bitwise_and(node: Node) -> Tensor:
    """Extract a number's sign bit, as Keras's argmax does to distinguish -0.0 from 0.0."""
    sign = node.operation.inputs[0].dtype.min
    if sign == 0 or not np.all(node.constant(1) == sign):
        raise node.rejection("this operation is supported only for extracting the sign bit")
    return tf.where(node[0] < 0, sign, 0)


@backward("AddV2", "Add", "BiasAdd")
def add_gradient(node: Node, grad: Tensor) -> list[Gradient]:
    return [lambda: unbroadcast(grad, node.shapes[0]), lambda: unbroadcast(grad, node.shapes[1])]


@backward("AddN")
def add_n_gradient(node: Node, grad: Tensor) -> list[Gradient]:
    return [grad] * len(node.shapes)


@backward("Sub")
def sub_gradient(node: Node, grad: Tensor) -> list[Gradient]:
    return [lambda: unbroadcast(grad, node.shapes[0]), lambda: -unbroadcast(grad, node.shapes[1])]


@backward("Mul")
def mul_gradient(node: Node, grad: Tensor) -> list[Gradient]:
    return [
        lambda: unbroadcast(multiply(grad, node[1]), node.shapes[0]),
        lambda: unbroadcast(multiply(grad, node[0]), node.shapes[1]),
    ]


@backward("RealDiv")
def real_div_gradient(node: Node, grad: Tensor) -> list[Gradient]:
    return [
        lambda: unbroadcast(grad / node[1], node.shapes[0]),
        lambda: -unbroadcast(grad * node.output / node[1], node.shapes[1]),
    ]


@backward("SquaredDifference")
def squared_difference_gradient(node: Node, grad: Tensor) -> list[Gradient]:
    slope = 2.0 * multiply(grad, subtract(node[0], node[1]))
    return [lambda: unbroadcast(slope, node.shapes[0]), lambda: -unbroadcast(slope, node.shapes[1])]


@backward("Maximum", "Minimum")
def maximum_gradient(node: Node, grad: Tensor) -> list[Gradient]:
    picks_first = node[0] >= node[1] if node.type == "Maximum" else node[0] <= node[1]
    picks_first = tf.cast(picks_first, grad.dtype)
    return [
        lambda: unbroadcast(grad * picks_first, node.shapes[0]),
        lambda: unbroadcast(grad * (1.0 - picks_first), node.shapes[1]),
    ]


@backward("Pow")
def pow_gradient(node: Node, grad: Tensor) -> list[Gradient]:
    return [
        lambda: unbroadcast(grad * node[1] * tf.pow(node[0], node[1] - 1.0), node.shapes[0]),
        lambda: unbroadcast(grad * node.output * tf.math.log(node[0]), node.shapes[1]),
    ]


@forward("Atan2")
def atan2(node: Node) -> Tensor:
    """Broadcast the operands explicitly, because the builtin ATAN2 does not."""
    y = node[0]
    x = node[1]
    if y.shape.as_list() != x.shape.as_list():
        shape = tf.broadcast_dynamic_shape(tf.shape(y), tf.shape(x))
        y = tf.broadcast_to(y, shape)
        x = tf.broadcast_to(x, shape)
    return tf.atan2(y, x)


@backward("Atan2")
def atan2_gradient(node: Node, grad: Tensor) -> list[Gradient]:
    share = grad / (node[0] * node[0] + node[1] * node[1])
    return [
        lambda: unbroadcast(share * node[1], node.shapes[0]),
        lambda: -unbroadcast(share * node[0], node.shapes[1]),
    ]


@backward("Cast")
def cast_gradient(node: Node, grad: Tensor) -> Tensor:
    return tf.cast(grad, node.operation.inputs[0].dtype)


@backward("SelectV2", "Select")
def select_gradient(node: Node, grad: Tensor) -> list[Gradient]:
    picks_first = tf.cast(node[0], grad.dtype)
    return [
        None,
        lambda: unbroadcast(grad * picks_first, node.shapes[1]),
        lambda: unbroadcast(grad * (1.0 - picks_first), node.shapes[2]),
    ]


_DERIVATIVE_BY_OPERATION: dict[str, Callable[[Node], Tensor]] = {
    "Neg": lambda node: -1.0,
    "Exp": lambda node: node.output,
    "Log": lambda node: 1.0 / node[0],
    "Log1p": lambda node: 1.0 / (1.0 + node[0]),
    "Expm1": lambda node: node.output + 1.0,
    "Sqrt": lambda node: 0.5 / node.output,
    "Rsqrt": lambda node: -0.5 * node.output * node.output * node.output,
    "Square": lambda node: 2.0 * node[0],
    "Reciprocal": lambda node: -node.output * node.output,
    "Abs": lambda node: tf.sign(node[0]),
    "Sin": lambda node: tf.cos(node[0]),
    "Cos": lambda node: -tf.sin(node[0]),
    "Tanh": lambda node: 1.0 - node.output * node.output,
    "Sigmoid": lambda node: node.output * (1.0 - node.output),
    "Softplus": lambda node: tf.sigmoid(node[0]),
    "Softsign": lambda node: tf.square(1.0 - tf.abs(node.output)),
    "Relu": lambda node: positive(node.output),
    "Relu6": lambda node: positive(node.output * 6.0 - node.output * node.output),
    "Elu": lambda node: tf.minimum(node.output, 0.0) + 1.0,
    "Selu": lambda node: tf.where(node.output > 0.0, 1.0507009873554805, node.output + 1.7580993408473766),
    "Erf": lambda node: 2.0 / math.sqrt(math.pi) * tf.exp(-node[0] * node[0]),
    "Erfc": lambda node: -2.0 / math.sqrt(math.pi) * tf.exp(-node[0] * node[0]),
}
"""Each derivative of a unary operation is computed from the input `node[0]`, or from the output if that is cheaper."""


def _chain(slope: Callable[[Node], Tensor]) -> Backward:
    return lambda node, grad: grad * slope(node)


BACKWARD_RULES.update({operation: _chain(slope) for operation, slope in _DERIVATIVE_BY_OPERATION.items()})


@backward("Identity", "IdentityN")
def identity_gradient(node: Node, *grads: Tensor | None) -> list[Gradient]:
    return list(grads)


@forward("Relu", "Relu6")
def relu(node: Node) -> Tensor:
    """Keep the converter from losing a ReLU.

    The converter fuses a ReLU into the preceding product, and then replaces that product with one that has no
    activation.
    """
    x = node[0]
    producer = node.operation.inputs[0].op
    if producer.type in ("MatMul", "BatchMatMulV2", "Einsum", "Reshape", "Conv2D"):
        rectified = (x + tf.abs(x)) * 0.5
        return rectified if node.type == "Relu" else tf.minimum(rectified, 6.0)
    return tf.nn.relu(x) if node.type == "Relu" else tf.nn.relu6(x)


@backward("LeakyRelu")
def leaky_relu_gradient(node: Node, grad: Tensor) -> Tensor:
    return tf.where(node[0] > 0.0, grad, grad * node.attribute("alpha"))


@forward("Erf", "Erfc")
def erf(node: Node) -> Tensor:
    """The error function, which has no builtin: Abramowitz and Stegun 7.1.26, accurate to 1.5e-7."""
    x = node[0]
    t = 1.0 / (1.0 + 0.3275911 * tf.abs(x))
    polynomial = t * (0.254829592 + t * (-0.284496736 + t * (1.421413741 + t * (-1.453152027 + t * 1.061405429))))
    tail = polynomial * tf.exp(-x * x)
    return tf.sign(x) * (1.0 - tail) if node.type == "Erf" else tf.where(x > 0.0, tail, 2.0 - tail)
