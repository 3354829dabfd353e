"""The loss and the metric that a model is trained with, as functions of a batch."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import tensorflow as tf

from fleetfed.shared.model.card import Task

Tensor = Any


@dataclass(frozen=True, slots=True, kw_only=True)
class Objective:
    """A loss, and what it means for targets and scores.

    Attributes:
        task: what the model learns.
        loss: Keras's name of the loss.
        classes: 0 where there are none.
        probabilities: whether the output has probabilities.
        target_shape: the shape of one example's target, or None if the target is the input.
        one_hot: whether the loss wants classes one-hot.
        function: Keras's loss of targets and outputs, one value or more per example.
    """

    task: Task
    loss: str
    classes: int
    probabilities: bool
    target_shape: tuple[int, ...] | None
    one_hot: bool
    function: Callable[[Tensor, Tensor], Tensor]

    def target_specs(self, batch: int | None) -> list[Any]:
        """Return the spec of the signatures' ``y``, or nothing where the target is the input."""
        if self.target_shape is None:
            return []
        dtype = tf.int32 if self.task is Task.CLASSIFICATION else tf.float32
        return [tf.TensorSpec((batch, *self.target_shape), dtype, name="y")]

    def losses(self, output: Tensor, feeds: Sequence[Tensor]) -> Tensor:
        """Return the loss of each example, shape (n,).

        Args:
            output: the model's output.
            feeds: inputs, then the target if there is one.
        """
        return _mean_per_example(self.function(self.target(output, feeds), output))

    def scores(self, output: Tensor, feeds: Sequence[Tensor]) -> Tensor:
        """Return the metric of each example, shape (n,): the correct fraction, or the mean absolute error."""
        half = 0.5 if self.probabilities else 0.0
        match self.task:
            case Task.CLASSIFICATION if output.shape[-1] == 1:
                right = tf.equal(tf.cast(output[..., 0] > half, tf.int32), feeds[-1])
            case Task.CLASSIFICATION:
                right = tf.equal(tf.argmax(output, axis=-1, output_type=tf.int32), feeds[-1])
            case Task.MULTI_LABEL:
                right = tf.equal(output > half, feeds[-1] > 0.5)
            case Task.REGRESSION | Task.RECONSTRUCTION:
                return _mean_per_example(tf.abs(output - self.target(output, feeds)))
        return _mean_per_example(tf.cast(right, tf.float32))

    def target(self, output: Tensor, feeds: Sequence[Tensor]) -> Tensor:
        """Return the value that the loss compares the output with."""
        if self.task is not Task.CLASSIFICATION:
            return tf.cast(feeds[-1], output.dtype)
        if output.shape[-1] == 1:
            return tf.expand_dims(tf.cast(feeds[-1], output.dtype), -1)
        return tf.one_hot(feeds[-1], self.classes, dtype=output.dtype) if self.one_hot else feeds[-1]


def _mean_per_example(values: Tensor) -> Tensor:
    return tf.reduce_mean(values, list(range(1, values.shape.rank))) if values.shape.rank > 1 else values
