"""Check examples, targets and weights against a model card, and name them as the file's signatures do.

`fleetfed.shared.model.runtime.interpreter.Model` describes the arrays.
"""

from __future__ import annotations

import numpy as np

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import Array, part_of
from fleetfed.shared.model.attachments import IS_REHEARSED_INPUT, ORIGINAL_LOGITS_INPUT
from fleetfed.shared.model.card import FEATURES_NAME, Input, ModelCard, Output, Task, target_feeds, weight_feeds
from fleetfed.shared.model.scoring.scores import target_of


def has_features(card: ModelCard, x: Array) -> bool:
    """Return whether examples have already been through the model's frozen base."""
    return card.features is not None and FEATURES_NAME in (x.dtype.names or ())


def _inputs(card: ModelCard, x: Array) -> tuple[Input, ...]:
    """Return the inputs that these examples must have."""
    if card.features is None or not has_features(card, x):
        return card.inputs
    other_inputs = (model_input for model_input in card.inputs if model_input.name in card.features.inputs)
    return *other_inputs, Input(name=FEATURES_NAME, shape=(card.features.size,))


def check_examples(card: ModelCard, x: Array) -> None:
    """Check that there are examples, and that they have the shape and dtype of the model's inputs.

    Raises:
        ConfigError: there are no examples, or they do not fit the inputs.
    """
    inputs = _inputs(card, x)
    if len(inputs) > 1 or has_features(card, x):
        if x.dtype.names is None or not {model_input.name for model_input in inputs} <= set(x.dtype.names):
            names = ", ".join(model_input.name for model_input in inputs)
            raise ConfigError(f"model {card.name} expects a structured array with the fields {names}")
        actual = [(x[model_input.name].shape[1:], x[model_input.name].dtype) for model_input in inputs]
    else:
        actual = [(x.shape[1:], x.dtype)]
    for model_input, (shape, dtype) in zip(inputs, actual, strict=True):
        if x.ndim < 1 or shape != model_input.shape or dtype != model_input.dtype:
            raise ConfigError(
                f"model {card.name} expects {model_input.dtype} examples of shape {model_input.shape}, "
                f"got {dtype} of shape {shape}"
            )
    if not len(x):
        raise ConfigError("there are no examples")


def check_targets(card: ModelCard, x: Array, y: Array) -> None:
    """Check the examples and their targets.

    Raises:
        ConfigError: shapes, dtypes or labels do not fit the card.
    """
    check_examples(card, x)
    outputs = target_feeds(card.outputs).values()
    if len(outputs) > 1 and not {output.name for output in outputs} <= set(y.dtype.names or ()):
        names = ", ".join(output.name for output in outputs)
        raise ConfigError(f"model {card.name} expects targets in a structured array with the fields {names}")
    for output in outputs:
        _check_target(output, target_of(output, x, y), len(x))


def _check_target(output: Output, y: Array, count: int) -> None:
    fits = y.shape == (count, *(output.target_shape or ()))
    if output.task is not Task.CLASSIFICATION:
        if not fits or not np.issubdtype(y.dtype, np.number):
            raise ConfigError(
                f"expected {count} targets of shape {output.target_shape}, got {y.dtype} of shape {y.shape}"
            )
        return
    if not fits or not np.issubdtype(y.dtype, np.integer):
        raise ConfigError(f"expected {count} integer labels, got {y.dtype} of shape {y.shape}")
    labels = y if output.ignore_class is None else y[y != output.ignore_class]
    # The model file would silently accept an out-of-range label, with a loss of 0 and a wrong gradient.
    if labels.size and (labels.min() < 0 or labels.max() >= output.classes):
        raise ConfigError(f"labels must be between 0 and {output.classes - 1}, got {labels.min()} to {labels.max()}")


def input_feeds(card: ModelCard, x: Array) -> dict[str, Array]:
    """Return the arguments of the signature ``infer``, or of ``head``."""
    return {model_input.name: np.ascontiguousarray(part_of(x, model_input.name)) for model_input in _inputs(card, x)}


def loss_feeds(card: ModelCard, x: Array, y: Array, w: Array | None) -> dict[str, Array]:
    """Return the inputs, targets and weights that the signatures for training and evaluation take."""
    feeds = input_feeds(card, x)
    for name, output in target_feeds(card.outputs).items():
        feeds[name] = np.ascontiguousarray(target_of(output, x, y), dtype=output.target_dtype)
    if IS_REHEARSED_INPUT in (y.dtype.names or ()):
        feeds |= {
            name: np.ascontiguousarray(y[name], np.float32) for name in (ORIGINAL_LOGITS_INPUT, IS_REHEARSED_INPUT)
        }
    by_example = w is None or (w.ndim == 1 and not w.dtype.names)
    output_weights = {
        name: weights_of(output, None if by_example else w, len(x))
        for name, output in weight_feeds(card.outputs).items()
    }
    if w is None:
        w = np.ones(len(x))
    elif not by_example:
        w = np.any([weights.reshape(len(x), -1).any(axis=1) for weights in output_weights.values()], axis=0)
    return feeds | output_weights | {"w": np.ascontiguousarray(w, dtype=np.float32)}


def weights_of(output: Output, w: Array | None, count: int) -> Array:
    """Return the sample weights of one output for ``count`` examples: a new float32 array [count, *steps]."""
    weights = np.ones((count, *output.steps), dtype=np.float32)
    if w is not None and output.name in (w.dtype.names or (output.name,)):
        output_weights = part_of(w, output.name)
        weights *= output_weights.reshape(output_weights.shape + (1,) * (weights.ndim - output_weights.ndim))
    return weights
