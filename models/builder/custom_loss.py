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

_EXAMPLES: Final = 7
"""A size that hardly any other axis has, so that a wrong broadcast fails."""
_REDUCE: Final = "reduce only over the axes within an example, as in keras.ops.mean(..., axis=-1)"


def fitted(candidates: Sequence[Head], model: str) -> Head:
    """Return the first head whose loss accepts its targets, with the steps and the reduction that the loss has.

    Args:
        candidates: heads of one output and one loss that differ in their targets.
        model: the model's name.

    Raises:
        CannotBuildError: the loss accepts none of the targets, or it mixes examples in a way that padding would change.
    """
    rng = np.random.default_rng(0)
    errors = []
    output = candidates[0].output
    predicted = tf.constant(rng.uniform(0.1, 0.9, (_EXAMPLES, *output.shape)).astype(np.float32))
    for head in candidates:
        assert head.function is not None
        shape = output.shape if head.output.target_shape is None else head.output.target_shape
        y = rng.integers(0, 2, (_EXAMPLES, *shape)).astype(head.output.target_dtype)
        target = head.target(tf.constant(y), tf.float32)
        try:
            value = np.asarray(head.function(target, predicted))
        # The loss is the user's own, and may raise anything.
        except Exception as error:  # noqa: BLE001
            errors.append(f"targets of shape {tuple(target.shape[1:])} ({reason_of(error)})")
            continue
        if found := _measured(head, target, predicted, value):
            return found
        raise CannotBuildError(model, [Problem(f"the loss {output.loss} mixes the examples of a batch", _REDUCE)])
    instead = "if the targets have another shape, pass examples with --data (y= in Python), or set --target-shape"
    raise CannotBuildError(model, [Problem(f"the loss {output.loss} fails for {errors[0]}", instead)])


def _measured(head: Head, target: Tensor, predicted: Tensor, value: Any) -> Head | None:
    """Return the head with what the value of a batch shows; None if no file can compute that value."""
    loss = head.function
    assert loss is not None
    alone = np.stack([np.mean(loss(target[i : i + 1], predicted[i : i + 1])) for i in range(_EXAMPLES)])
    if value.ndim:
        if len(value) != _EXAMPLES or not _close(value.reshape(_EXAMPLES, -1).mean(1), alone):
            return None
        return replace(head, output=replace(head.output, steps=value.shape[1:]))
    for reduction, reduced in (("mean", alone.mean()), ("sum", alone.sum())):
        if _close(reduced, value):
            return replace(head, function=_apart(loss), reduction=reduction)
    # A file hides the padding of a short batch from means, and from ratios of sums such as the Dice loss.
    twice = loss(tf.concat([target, target], 0), tf.concat([predicted, predicted], 0))
    return replace(head, batchwise=True, reduction="mean") if _close(twice, value) else None


def _close(one: Any, other: Any) -> bool:
    return bool(np.allclose(one, other, rtol=1e-4, atol=1e-7, equal_nan=True))


def _apart(loss: Callable[[Tensor, Tensor], Tensor]) -> Callable[[Tensor, Tensor], Tensor]:
    """Return the same loss for each example separately."""

    def of_each(target: Tensor, output: Tensor) -> Tensor:
        return tf.vectorized_map(lambda pair: loss(pair[0][None], pair[1][None]), (target, output))

    return of_each
