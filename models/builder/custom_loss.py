"""Custom losses: find the targets that they expect, and check that they yield one value per example."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
import tensorflow as tf

from fleetfed.models.builder.objective import Objective
from fleetfed.models.builder.problems import CannotBuildError, Problem, reason_of
from fleetfed.shared.model.card import Task

Tensor = Any

_EXAMPLES = 7


def fitted(objective: Objective, model: str, output_shape: tuple[int, ...]) -> Objective:
    """Try a loss on random numbers, and fit the objective to it.

    Args:
        objective: an objective with one-hot classes. The loss may expect class indices instead.
        model: its name.
        output_shape: the shape of one example's output.

    Returns:
        An objective whose loss gives a value, or several, for each example.

    Raises:
        CannotBuildError: the loss fails, or its value for a batch is not the mean over the examples.
    """
    rng = np.random.default_rng(0)
    output = tf.constant(rng.uniform(0.1, 0.9, (_EXAMPLES, *output_shape)).astype(np.float32))
    shape = output_shape if objective.target_shape is None else objective.target_shape
    y = rng.integers(0, 2, (_EXAMPLES, *shape))
    feeds = [tf.constant(y.astype(np.int32 if objective.task is Task.CLASSIFICATION else np.float32))]
    name = f"the loss {objective.loss}"
    try:
        value, target = _tried(objective, output, feeds)
    except Exception:  # noqa: BLE001 - The loss is the user's own, and may raise anything.
        objective = replace(objective, one_hot=False)
        try:
            value, target = _tried(objective, output, feeds)
        except Exception as error:
            what = f"{name} fails for outputs of shape {output_shape} ({reason_of(error)})"
            raise CannotBuildError(
                model, [Problem(what, "make sure that it accepts y_true and y_pred of this shape")]
            ) from error
    apart = _apart(objective.function)
    each = np.asarray(apart(target, output)).reshape(_EXAMPLES, -1).mean(1)
    if value.shape.rank and np.allclose(np.reshape(value, (len(value), -1)).mean(1), each, rtol=1e-4):
        return objective
    if not value.shape.rank and np.allclose(each.mean(), value, rtol=1e-4):
        return replace(objective, function=apart)
    what = f"{name} of a batch differs from the mean over its examples"
    instead = "reduce only over the axes within an example, as in keras.ops.mean(..., axis=-1)"
    raise CannotBuildError(model, [Problem(what, instead)])


def _tried(objective: Objective, output: Tensor, feeds: list[Tensor]) -> tuple[Tensor, Tensor]:
    target = objective.target(output, feeds)
    return tf.convert_to_tensor(objective.function(target, output)), target


def _apart(loss: Callable[[Tensor, Tensor], Tensor]) -> Callable[[Tensor, Tensor], Tensor]:
    """Return the same loss for each example separately."""

    def of_each(target: Tensor, output: Tensor) -> Tensor:
        return tf.vectorized_map(lambda pair: loss(pair[0][None], pair[1][None]), (target, output))

    return of_each
