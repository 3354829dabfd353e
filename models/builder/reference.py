"""Compute Keras's own results for a batch, as the reference for verifying a built file."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any
from unittest import mock

import numpy as np
import tensorflow as tf
from numpy.typing import NDArray
from tensorflow.python.ops import gen_stateless_random_ops_v2 as random_ops

from fleetfed.models.builder.interface import Interface
from fleetfed.models.builder.noise import UniformNoise
from fleetfed.models.builder.objective import Objective
from fleetfed.models.builder.precision import computing_in

Array = NDArray[Any]


def gradients(
    interface: Interface,
    objective: Objective,
    feeds: Sequence[Array],
    w: Array,
    *,
    step: int = 0,
    precise: bool = False,
) -> tuple[float, list[Array]]:
    """Loss and gradients of a training batch.

    Args:
        interface, objective: the model's interface and objective. Its moving statistics are updated.
        feeds: inputs, then targets if there are any.
        w: weight of each example.
        step: number of the step, which decides what dropout drops.
        precise: whether to compute in float64.

    Returns:
        Weighted mean loss with all penalties, and a gradient per trainable weight; zeros where the loss does not depend
        on it.
    """
    model = interface.model
    with (
        _noise_of_files(step),
        computing_in(model, "float64") if precise else contextlib.nullcontext(),
        tf.GradientTape() as tape,
    ):
        output = interface.call(feeds[: len(interface.inputs)], training=True)
        losses = objective.losses(output, [tf.constant(feed) for feed in feeds])
        share = tf.cast(w / w.sum(), losses.dtype)
        loss = tf.add_n([tf.reduce_sum(losses * share), *(tf.cast(each, losses.dtype) for each in model.losses)])
    variables = [variable.value for variable in model.trainable_weights]
    found = tape.gradient(loss, variables, unconnected_gradients=tf.UnconnectedGradients.ZERO)
    return float(loss), [tf.convert_to_tensor(gradient).numpy() for gradient in found]


@contextlib.contextmanager
def _noise_of_files(step: int) -> Iterator[None]:
    """Let TensorFlow draw the numbers that a file draws."""
    noise = UniformNoise(float(step))

    def draw(make: Any) -> Any:
        def replacement(shape: Any, key: Any, counter: Any, alg: Any, dtype: Any = tf.float32, name: Any = None) -> Any:
            return tf.cast(make([int(size) for size in shape]), dtype)

        return replacement

    def integers(shape: Any, key: Any, counter: Any, alg: Any, minval: Any, maxval: Any, name: Any = None) -> Any:
        low, high = int(minval), int(maxval)
        drawn = tf.floor(noise.uniform([int(size) for size in shape]) * float(high - low))
        return tf.cast(drawn, minval.dtype) + minval

    with (
        mock.patch.object(random_ops, "stateless_random_uniform_int_v2", integers),
        mock.patch.object(random_ops, "stateless_random_uniform_v2", draw(noise.uniform)),
        mock.patch.object(random_ops, "stateless_random_normal_v2", draw(noise.normal)),
    ):
        yield


def judgment(interface: Interface, objective: Objective, feeds: Sequence[Array]) -> tuple[Array, Array, Array]:
    """Output, loss and metric of each example, without dropout and with the moving statistics."""
    output = interface.call(feeds[: len(interface.inputs)], training=False)
    tensors = [tf.constant(feed) for feed in feeds]
    found = output, objective.losses(output, tensors), objective.scores(output, tensors)
    return tuple(np.asarray(each) for each in found)  # type: ignore[return-value]
