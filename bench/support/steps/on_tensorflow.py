"""A `Job` as one `tf.function`, with Keras's Adam."""

from __future__ import annotations

import pickle
from pathlib import Path
from typing import Any, Final

import keras
import tensorflow as tf

from bench.support.steps.job import ADAM_EPSILON, BATCH_NORM_EPSILON, LEARNING_RATE, compute_loss
from bench.support.steps.worker import Step, serve

Pair = tuple[int, int]

_KERNEL_AXES_BY_OPERATOR: Final = {
    "conv_2d": (1, 2, 3, 0),
    "depthwise_conv_2d": (1, 2, 3, 0),
    "fully_connected": (1, 0),
    "lstm": (1, 0),
}
"""Kernels are stored in TensorFlow's layout, so that a step transposes none."""


class Operations:
    """The operations that Keras's layers call."""

    add = staticmethod(tf.add)
    relu = staticmethod(tf.nn.relu)
    relu6 = staticmethod(tf.nn.relu6)
    sigmoid = staticmethod(tf.sigmoid)
    maximum = staticmethod(tf.maximum)
    minimum = staticmethod(tf.minimum)
    constant = staticmethod(tf.stop_gradient)

    def __init__(self) -> None:
        self._statistics: dict[int, tuple[Any, Any]] = {}

    def conv_2d(self, x: Any, kernel: Any, bias: Any = None, *, strides: Pair, padding: tuple[Pair, Pair]) -> Any:
        return _biased(tf.nn.conv2d(x, kernel, strides, _padding(padding)), bias)

    def depthwise_conv_2d(
        self, x: Any, kernel: Any, bias: Any = None, *, strides: Pair, padding: tuple[Pair, Pair]
    ) -> Any:
        return _biased(tf.nn.depthwise_conv2d(x, kernel, (1, *strides, 1), _padding(padding)), bias)

    def fully_connected(self, x: Any, kernel: Any, bias: Any = None) -> Any:
        return _biased(x @ kernel, bias)

    def max_pool_2d(self, x: Any, *, size: Pair, strides: Pair) -> Any:
        return tf.nn.max_pool2d(x, size, strides, "VALID")

    def average_pool_2d(self, x: Any, *, size: Pair, strides: Pair) -> Any:
        return tf.nn.avg_pool2d(x, size, strides, "VALID")

    def batch_norm(self, x: Any, gamma: Any, beta: Any) -> Any:
        if id(gamma) not in self._statistics:
            with tf.init_scope():
                self._statistics[id(gamma)] = tf.Variable(tf.zeros(gamma.shape)), tf.Variable(tf.ones(gamma.shape))
        y, *statistics = tf.compat.v1.nn.fused_batch_norm(x, gamma, beta, epsilon=BATCH_NORM_EPSILON)
        for moving, current in zip(self._statistics[id(gamma)], statistics, strict=True):
            moving.assign(moving * 0.9 + current * 0.1)
        return y

    def lstm(self, x: Any, kernel: Any, recurrent: Any, bias: Any) -> Any:
        """Loop over the steps, as Keras's layer does on a CPU."""
        projected = tf.transpose(x @ kernel + bias, (1, 0, 2))

        def advance(state: tuple[Any, Any], inputs: Any) -> tuple[Any, Any]:
            input_gate, forget_gate, candidate, output_gate = tf.split(inputs + state[0] @ recurrent, 4, 1)
            cell = tf.sigmoid(forget_gate) * state[1] + tf.sigmoid(input_gate) * tf.tanh(candidate)
            return tf.sigmoid(output_gate) * tf.tanh(cell), cell

        zeros = tf.zeros((x.shape[0], recurrent.shape[0]))
        return tf.foldl(advance, projected, (zeros, zeros))[0]

    def reshape(self, x: Any, *, shape: tuple[int, ...]) -> Any:
        return tf.reshape(x, (x.shape[0], *shape))

    def concatenation(self, *parts: Any) -> Any:
        return tf.concat(parts, 1)

    def largest(self, x: Any, axis: int) -> Any:
        return tf.reduce_max(x, axis, keepdims=True)

    def where(self, condition: Any, x: Any) -> Any:
        return x * tf.cast(condition, x.dtype)

    def cross_entropy(self, logits: Any, classes: Any) -> Any:
        return tf.reduce_mean(tf.nn.sparse_softmax_cross_entropy_with_logits(classes, logits))

    def mean_squared_error(self, predictions: Any, targets: Any) -> Any:
        return tf.reduce_mean(tf.math.squared_difference(predictions, targets))

    def binary_cross_entropy_sum(self, logits: Any, targets: Any) -> Any:
        return tf.reduce_sum(tf.nn.sigmoid_cross_entropy_with_logits(targets, logits))


def _padding(amounts: tuple[Pair, Pair]) -> str:
    return "SAME" if any(map(any, amounts)) else "VALID"


def _biased(x: Any, bias: Any) -> Any:
    return x if bias is None else tf.nn.bias_add(x, bias)


def prepare(path: Path) -> list[Step]:
    job = pickle.loads(path.read_bytes())
    kinds = {name: operator.kind for operator in job.operators for name in operator.inputs}
    weights = {}
    for name, values in job.weights.items():
        axes = _KERNEL_AXES_BY_OPERATOR[kinds[name]] if values.ndim > 1 else None
        weights[name] = tf.Variable(values.transpose(axes))
    variables = list(weights.values())
    optimizer = keras.optimizers.Adam(LEARNING_RATE, epsilon=ADAM_EPSILON)
    optimizer.build(variables)
    operations = Operations()

    def train(feeds: dict[str, Any], targets: list[Any]) -> Any:
        with tf.GradientTape() as tape:
            loss = compute_loss(job, operations, weights | feeds, targets)
        optimizer.apply(tape.gradient(loss, variables), variables)
        return loss

    compiled = tf.function(train, autograph=False)
    batch = tf.nest.map_structure(tf.constant, (job.feeds, list(job.targets)))
    return [lambda: float(compiled(*batch))]


if __name__ == "__main__":
    tf.config.threading.set_intra_op_parallelism_threads(1)
    tf.config.threading.set_inter_op_parallelism_threads(1)
    serve(prepare)
