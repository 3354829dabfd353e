"""The loss of rehearsed examples in a Keras model's training step, as `autodiff.objective.rehearsal_losses` has it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import tensorflow as tf

from fleetfed.shared.model.attachments import (
    DISTILLATION_TEMPERATURE,
    IS_REHEARSED_INPUT,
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
    logits = scores
    if output.probabilities:
        logits = tf.math.log(tf.maximum(scores, MIN_PROBABILITY))
        if output.is_binary:
            logits -= tf.math.log(tf.maximum(1.0 - scores, MIN_COMPLEMENT_PROBABILITY))
    softened = logits * (1 / DISTILLATION_TEMPERATURE)
    original = batch[ORIGINAL_LOGITS_INPUT] * (1 / DISTILLATION_TEMPERATURE)
    if output.is_binary:
        distilled = tf.nn.softplus(softened) - softened * tf.sigmoid(original)
    else:
        distilled = -tf.reduce_sum(tf.nn.log_softmax(softened) * tf.nn.softmax(original), -1)
    steps = losses.shape[1]
    distilled = tf.reduce_mean(tf.reshape(distilled, [losses.shape[0], steps, -1]), 2)
    is_rehearsed = tf.reshape(batch[IS_REHEARSED_INPUT], [-1, 1])
    return losses * (1.0 - is_rehearsed) + distilled * (is_rehearsed * DISTILLATION_TEMPERATURE**2)
