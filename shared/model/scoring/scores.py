"""Compare a model's outputs with their targets, outside the model file."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.model.arrays import Array, part_of
from fleetfed.shared.model.attachments import MIN_COMPLEMENT_PROBABILITY, MIN_PROBABILITY
from fleetfed.shared.model.card import Input, ModelCard, Output, Task

_MIN_PROBABILITY: Final = 1 / 512
"""An 8-bit output rounds smaller probabilities to 0."""


class OutputComparison(NamedTuple):
    """What one output returned for n examples, and what it should have returned.

    Attributes:
        output: the output.
        predicted: float32, shape (n, *output.shape).
        target: shape (n, *output.target_shape); the input for an autoencoder.
        counted: the result of `counted_mask`.
    """

    output: Output
    predicted: Array
    target: Array
    counted: NDArray[np.bool_]


def compare_outputs(card: ModelCard, outputs: Array, x: Array, y: Array) -> Iterator[OutputComparison]:
    """Yield each output that has a target.

    Args:
        card: the model's card.
        outputs: what `Model.infer` returns.
        x, y: examples and targets, as `Dataset.batch` gives them.
    """
    for output in card.outputs:
        if output.task is not Task.NONE:
            target = target_of(output, x, y)
            yield OutputComparison(output, part_of(outputs, output.name), target, counted_mask(card, output, x, target))


def target_of(output: Output, x: Array, y: Array) -> Array:
    """Return the targets of one output, from examples and targets as `Dataset.batch` gives them."""
    if output.task is Task.RECONSTRUCTION or (output.autoencodes and not y.size):
        return x[x.dtype.names[0]] if x.dtype.names else x
    return part_of(y, output.name)


def last_row(x: Array, output: Output) -> Array:
    """Return the last row of each window, in a shape that broadcasts to a forecaster's output."""
    return x[:, -1] if len(output.shape) == 1 else x[:, -1:]


def output_moments(first_input: Input, output: Output) -> tuple[Array, Array] | None:
    """Return the mean and the standard deviation with which a file unstandardizes an output, or None if it does not.

    Both broadcast to the output. A forecaster adds the `last_row` instead of the mean.
    """
    if output.std:
        return np.reshape(output.mean, output.shape), np.reshape(output.std, output.shape)
    if first_input.std and (output.forecasts or output.autoencodes or output.task is Task.RECONSTRUCTION):
        return np.array(first_input.mean), np.array(first_input.std)
    return None


def counted_mask(card: ModelCard, output: Output, x: Array, target: Array) -> NDArray[np.bool_]:
    """Return False for each padded step and each ignored label, and True for the rest.

    The shape is that of ``target`` for class indices. Otherwise it lacks the output's last axis.
    """
    steps = output.shape[:-1]
    mask = np.ones((len(x), *steps), dtype=np.bool_)
    if padding := output.padding:
        values = part_of(x, card.inputs[padding.input].name)
        shape = values.shape[: 1 + padding.axes]
        is_unpadded = (values != padding.value).reshape(*shape, -1).any(axis=-1)
        mask &= is_unpadded.reshape(shape + (1,) * (mask.ndim - len(shape)))
    if output.ignore_class is not None:
        mask &= target != output.ignore_class
    return mask


def logits_of(output: Output, predicted: Array) -> Array:
    """Return a classifier's logits for its outputs, which may be probabilities."""
    if not output.probabilities:
        return predicted
    logits: Array = np.log(np.maximum(predicted, MIN_PROBABILITY))
    if output.is_binary:
        logits -= np.log(np.maximum(1 - predicted, MIN_COMPLEMENT_PROBABILITY))
    return logits


def answers_of(output: Output, predicted: Array) -> Array:
    """Return the classes that a classifier's outputs of shape (n, ...) stand for, in the form of its targets."""
    # The output at the decision boundary.
    boundary = 0.5 if output.probabilities else 0.0
    if output.task is Task.MULTI_LABEL:
        answers = predicted > boundary
    elif output.shape[-1] == 1:
        answers = predicted[..., 0] > boundary
    else:
        answers = predicted.argmax(axis=-1)
    return answers.astype(output.target_dtype)


def score_examples(card: ModelCard, outputs: Array, x: Array, y: Array) -> NDArray[np.float64]:
    """Return each example's accuracy or mean absolute error in the main output, shape (n,).

    This is for inference-only files. Trainable ones have an ``evaluate`` signature. The arguments are those of
    `compare_outputs`. The main output must not have the task `Task.CUSTOM` or `Task.NONE`.
    See `ModelCard.has_error_in_percent` for an error's unit.
    """
    comparisons = compare_outputs(card, outputs, x, y)
    return score_output(card, next(comparison for comparison in comparisons if comparison.output is card.output))


def score_output(card: ModelCard, comparison: OutputComparison) -> NDArray[np.float64]:
    """Return what `score_examples` returns, for any one output."""
    output, predicted, target, mask = comparison
    match output.task:
        case Task.CLASSIFICATION:
            scores = answers_of(output, predicted) == target
        case Task.MULTI_LABEL:
            scores = answers_of(output, predicted) == (target > 0.5)
        case _:
            scores = np.abs(predicted - target)
    if card.series and card.has_error_in_percent:
        scores = 100 * scores / np.ptp([channel.range for channel in card.series.channels], axis=1)
    mask = mask.reshape(len(predicted), -1)
    steps = scores.reshape(*mask.shape, -1).mean(axis=2, dtype=np.float64)
    means: NDArray[np.float64] = (steps * mask).sum(axis=1) / np.maximum(mask.sum(axis=1), 1)
    return means


def imported_losses(card: ModelCard, outputs: Array, x: Array, y: Array) -> NDArray[np.float64]:
    """Return each example's loss as an import defines it, shape (n,). The arguments are those of `compare_outputs`."""
    total = np.zeros(len(x))
    for output, predicted, target, _ in compare_outputs(card, outputs, x, y):
        values = predicted.astype(np.float64)
        if output.classes:
            losses = -np.log(np.maximum(_probability_of(target, output, values), _MIN_PROBABILITY))
        else:
            losses = np.square(values - target)
        total += losses.reshape(len(x), -1).mean(axis=1)
    return total


def _probability_of(target: Array, output: Output, values: Array) -> Array:
    if output.task is Task.MULTI_LABEL or output.shape[-1] == 1:
        if not output.probabilities:
            values = np.exp(-np.logaddexp(0, -values))
        return np.where(target.reshape(values.shape) > 0.5, values, 1 - values)
    if not output.probabilities:
        values = np.exp(values - np.logaddexp.reduce(values, axis=-1, keepdims=True))
    return np.take_along_axis(values, target[..., None].astype(np.intp), -1)
