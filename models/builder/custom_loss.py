"""Try a loss on random numbers, to find the targets that it takes and the values that it returns."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, Final

import numpy as np
import tensorflow as tf

from fleetfed.models.assembly.problems import CannotBuildError, Problem, reason_of
from fleetfed.models.builder.objective import Head

Tensor = Any

_PROBE_BATCH_SIZE: Final = 7
"""A size that hardly any other axis has, so that a wrong broadcast fails."""
_MIXED_EXAMPLES_REMEDY: Final = "reduce only over the axes within an example, as in keras.ops.mean(..., axis=-1)"


def fit_head(candidates: Sequence[Head], model: str) -> Head:
    """Return the first head whose loss accepts its targets, with its steps and reduction inferred from the loss.

    Args:
        candidates: heads of one output and one loss that differ in their targets.
        model: the model's name.

    Raises:
        CannotBuildError: the loss accepts none of the targets, or it mixes examples in a way that padding would change.
    """
    rng = np.random.default_rng(0)
    errors = []
    output = candidates[0].output
    predicted = tf.constant(rng.uniform(0.1, 0.9, (_PROBE_BATCH_SIZE, *output.shape)).astype(np.float32))
    for head in candidates:
        assert head.function is not None
        shape = output.shape if head.output.target_shape is None else head.output.target_shape
        y = rng.integers(0, 2, (_PROBE_BATCH_SIZE, *shape)).astype(head.output.target_dtype)
        target = head.target(tf.constant(y), tf.float32)
        try:
            value = np.asarray(head.function(target, predicted))
        # The loss is the user's own, and may raise anything.
        except Exception as error:  # noqa: BLE001
            errors.append(f"targets of shape {tuple(target.shape[1:])} ({reason_of(error)})")
            continue
        if fitted_head := _infer_reduction(head, target, predicted, value):
            return fitted_head
        raise CannotBuildError(
            model, [Problem(f"the loss {output.loss} mixes the examples of a batch", _MIXED_EXAMPLES_REMEDY)]
        )
    remedy = "if the targets have another shape, pass examples with --data (y= in Python), or set --target-shape"
    raise CannotBuildError(model, [Problem(f"the loss {output.loss} fails for {errors[0]}", remedy)])


def _infer_reduction(head: Head, target: Tensor, predicted: Tensor, value: Any) -> Head | None:
    """Return the head with the steps and reduction that a batch's loss implies; None if no file can compute it."""
    loss = head.function
    assert loss is not None
    per_example = np.stack([np.mean(loss(target[i : i + 1], predicted[i : i + 1])) for i in range(_PROBE_BATCH_SIZE)])
    if value.ndim:
        if len(value) != _PROBE_BATCH_SIZE or not _is_close(value.reshape(_PROBE_BATCH_SIZE, -1).mean(1), per_example):
            return None
        return replace(head, output=replace(head.output, steps=value.shape[1:]))
    for reduction, reduced in (("mean", per_example.mean()), ("sum", per_example.sum())):
        if _is_close(reduced, value):
            return replace(head, function=_per_example_loss(loss), reduction=reduction)
    # A built file can exclude a short batch's padding from means, and from ratios of sums such as the Dice loss. Such
    # losses do not change when the batch is doubled, so test for that.
    doubled_batch_loss = loss(tf.concat([target, target], 0), tf.concat([predicted, predicted], 0))
    return replace(head, batchwise=True, reduction="mean") if _is_close(doubled_batch_loss, value) else None


def _is_close(actual: Any, expected: Any) -> bool:
    return bool(np.allclose(actual, expected, rtol=1e-4, atol=1e-7, equal_nan=True))


def _per_example_loss(loss: Callable[[Tensor, Tensor], Tensor]) -> Callable[[Tensor, Tensor], Tensor]:
    """Return the same loss for each example separately."""

    def per_example(target: Tensor, output: Tensor) -> Tensor:
        return tf.vectorized_map(lambda pair: loss(pair[0][None], pair[1][None]), (target, output))

    return per_example
