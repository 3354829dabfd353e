"""The losses of a Keras model's training step that rehearses, as `fleetfed.models.autodiff.objective` has them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import tensorflow as tf

from fleetfed.shared.model.attachments import (
    DISTILLATION_TEMPERATURE,
    IS_REHEARSED_INPUT,
    LABEL_TEMPERATURE,
    MIN_COMPLEMENT_PROBABILITY,
    MIN_PROBABILITY,
    ORIGINAL_LOGITS_INPUT,
)
from fleetfed.shared.model.card import Output

Tensor = Any


def rehearsal_specs(output: Output, batch: int) -> list[Any]:
    """Return the named specs of the extra inputs of a training batch."""
    return [
        tf.TensorSpec((batch, *output.shape), name=ORIGINAL_LOGITS_INPUT),
        tf.TensorSpec((batch,), name=IS_REHEARSED_INPUT),
    ]


def with_rehearsal_losses(losses: Tensor, output: Output, scores: Tensor, batch: Mapping[str, Tensor]) -> Tensor:
    """Return losses of shape (n, steps), in which those of the rehearsed examples are against the original's logits."""
    softened = _logits(output, scores) * (1 / DISTILLATION_TEMPERATURE)
    original = batch[ORIGINAL_LOGITS_INPUT] * (1 / DISTILLATION_TEMPERATURE)
    if output.is_binary:
        distilled = tf.nn.softplus(softened) - softened * tf.sigmoid(original)
    else:
        distilled = -tf.reduce_sum(tf.nn.log_softmax(softened) * tf.nn.softmax(original), -1)
    steps = losses.shape[1]
    distilled = tf.reduce_mean(tf.reshape(distilled, [losses.shape[0], steps, -1]), 2)
    is_rehearsed = tf.reshape(batch[IS_REHEARSED_INPUT], [-1, 1])
    return losses * (1.0 - is_rehearsed) + distilled * (is_rehearsed * DISTILLATION_TEMPERATURE**2)


def with_offsets(
    losses: Tensor, loss_of: Callable[[Tensor], Tensor], output: Output, scores: Tensor, batch: Mapping[str, Tensor]
) -> Tensor:
    """Return the same losses, of shape (n, 1). For an example with offsets, the gradient is the softened loss's."""
    offsets = batch[ORIGINAL_LOGITS_INPUT]
    adjusted = _logits(output, scores) * (1 / LABEL_TEMPERATURE) + offsets
    if output.probabilities:
        adjusted = tf.sigmoid(adjusted) if output.is_binary else tf.nn.softmax(adjusted)
    has_offsets = tf.sign(tf.reduce_sum(tf.abs(offsets), 1, keepdims=True))
    trained = losses * (1.0 - has_offsets) + tf.reshape(loss_of(adjusted), [-1, 1]) * (has_offsets * LABEL_TEMPERATURE)
    return trained + tf.stop_gradient(losses - trained)


def _logits(output: Output, scores: Tensor) -> Tensor:
    if not output.probabilities:
        return scores
    logits = tf.math.log(tf.maximum(scores, MIN_PROBABILITY))
    return logits - tf.math.log(tf.maximum(1.0 - scores, MIN_COMPLEMENT_PROBABILITY)) if output.is_binary else logits
