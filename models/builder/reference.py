"""Compute Keras's own results for a batch, as the reference for verifying a built file."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import Any

import tensorflow as tf
from numpy.typing import NDArray

from fleetfed.models.builder import noise
from fleetfed.models.builder.objective import Objective, batch_loss
from fleetfed.models.builder.precision import computing_in

Array = NDArray[Any]


def gradients(
    objective: Objective, feeds: Mapping[str, Array], *, step: int = 0, precise: bool = False
) -> tuple[float, list[Array]]:
    """Loss and gradients of a training batch.

    Args:
        objective: the model's objective. The model's moving statistics are updated.
        feeds: the batch, from `fleetfed.shared.model.runtime.feeds.loss_feeds`.
        step: the step number, which determines the dropout masks.
        precise: whether to compute in float64.

    Returns:
        The loss with all penalties, and a gradient per trainable weight. Unused weights get zeros.
    """
    model = objective.interface.model
    batch = tf.nest.map_structure(tf.constant, feeds)
    generator = noise.UniformNoise(float(step))
    with (
        noise.random_ops_replaced(
            lambda s: generator.uniform(list(map(int, s))), lambda s: generator.normal(list(map(int, s)))
        ),
        computing_in(model, "float64") if precise else contextlib.nullcontext(),
        tf.GradientTape() as tape,
    ):
        _, terms = objective.terms(batch, training=True)
        loss = batch_loss(terms, objective.shares(batch, terms))
    variables = [variable.value for variable in model.trainable_weights]
    weight_gradients = tape.gradient(loss, variables, unconnected_gradients=tf.UnconnectedGradients.ZERO)
    return float(loss), [tf.convert_to_tensor(gradient).numpy() for gradient in weight_gradients]


def evaluate(objective: Objective, feeds: Mapping[str, Array]) -> tuple[list[Array], float, float]:
    """Return the outputs and the sums of loss and metric, without dropout and with the moving statistics."""
    batch = tf.nest.map_structure(tf.constant, feeds)
    with noise.random_ops_averaged():
        outputs, terms = objective.terms(batch, training=False)
    sums = objective.evaluation(batch, outputs, terms)
    return [output.numpy() for output in outputs], float(sums["loss"]), float(sums["score"])
