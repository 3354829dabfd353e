"""Make activity regularizers ignore the padding of a short batch."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import keras
import tensorflow as tf

from fleetfed.models.builder.layers import layers_of

Tensor = Any


@contextlib.contextmanager
def averaged_over_examples(model: keras.Model) -> Iterator[None]:
    """Let activity regularizers take a mean over examples, not a sum over the batch that is divided by its size.

    Both give the same result, but with a mean the file can exclude the padding of a short batch.
    """
    layers = [layer for layer in layers_of(model) if layer.activity_regularizer is not None]
    originals = [layer.activity_regularizer for layer in layers]
    try:
        for layer, regularizer in zip(layers, originals, strict=True):
            layer.activity_regularizer = _averaged(regularizer)
        yield
    finally:
        for layer, regularizer in zip(layers, originals, strict=True):
            layer.activity_regularizer = regularizer


def _averaged(regularizer: Any) -> Any:
    if type(regularizer) not in (keras.regularizers.L1, keras.regularizers.L2, keras.regularizers.L1L2):
        return regularizer

    def penalty(output: Tensor) -> Tensor:
        rows = tf.reshape(output, [-1 if output.shape[0] is None else output.shape[0], output[0].shape.num_elements()])
        elementwise = getattr(regularizer, "l1", 0.0) * tf.abs(rows) + getattr(regularizer, "l2", 0.0) * tf.square(rows)
        return tf.reduce_mean(tf.reduce_sum(elementwise, 1)) * tf.cast(tf.shape(output)[0], output.dtype)

    return penalty
