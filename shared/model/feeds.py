"""Check examples, targets and weights against a model card, and name them as the file's signatures do.

`fleetfed.shared.model.interpreter.Model` describes the arrays.
"""

from __future__ import annotations

import numpy as np

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import Array, part_of
from fleetfed.shared.model.attachments import IS_REHEARSED, ORIGINAL_LOGITS
from fleetfed.shared.model.card import FEATURES, Input, ModelCard, Output, Task, target_feeds, weight_feeds
from fleetfed.shared.model.scores import target_of


def has_features(card: ModelCard, x: Array) -> bool:
    """Return whether examples have passed the model's frozen base already."""
    return card.features is not None and FEATURES in (x.dtype.names or ())


def _inputs(card: ModelCard, x: Array) -> tuple[Input, ...]:
    """Return the inputs that these examples must have."""
    if card.features is None or not has_features(card, x):
        return card.inputs
    others = (each for each in card.inputs if each.name in card.features.inputs)
    return *others, Input(name=FEATURES, shape=(card.features.size,))


def check_examples(card: ModelCard, x: Array) -> None:
    """Check that there are examples, and that they have the shape and dtype of the model's inputs.

    Raises:
        ConfigError: they do not.
    """
    inputs = _inputs(card, x)
    if len(inputs) > 1 or has_features(card, x):
        if x.dtype.names is None or not {each.name for each in inputs} <= set(x.dtype.names):
            names = ", ".join(each.name for each in inputs)
            raise ConfigError(f"model {card.name} expects a structured array with the fields {names}")
        found = [(x[each.name].shape[1:], x[each.name].dtype) for each in inputs]
    else:
        found = [(x.shape[1:], x.dtype)]
    for each, (shape, dtype) in zip(inputs, found, strict=True):
        if x.ndim < 1 or shape != each.shape or dtype != each.dtype:
            raise ConfigError(
                f"model {card.name} expects {each.dtype} examples of shape {each.shape}, got {dtype} of shape {shape}"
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
    if len(outputs) > 1 and not {each.name for each in outputs} <= set(y.dtype.names or ()):
        names = ", ".join(each.name for each in outputs)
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
    # A label outside the classes would count as an example without a class: loss 0, a wrong gradient.
    if labels.size and (labels.min() < 0 or labels.max() >= output.classes):
        raise ConfigError(f"labels must be between 0 and {output.classes - 1}, got {labels.min()} to {labels.max()}")


def input_feeds(card: ModelCard, x: Array) -> dict[str, Array]:
    """Return the arguments of the signature ``infer``, or of ``head``."""
    return {each.name: np.ascontiguousarray(part_of(x, each.name)) for each in _inputs(card, x)}


def loss_feeds(card: ModelCard, x: Array, y: Array, w: Array | None) -> dict[str, Array]:
    """Return the inputs, targets and weights that the signatures for training and evaluation take."""
    feeds = input_feeds(card, x)
    for name, output in target_feeds(card.outputs).items():
        feeds[name] = np.ascontiguousarray(target_of(output, x, y), dtype=output.target_dtype)
    if IS_REHEARSED in (y.dtype.names or ()):
        feeds |= {name: np.ascontiguousarray(y[name], np.float32) for name in (ORIGINAL_LOGITS, IS_REHEARSED)}
    by_example = w is None or (w.ndim == 1 and not w.dtype.names)
    own = {
        name: weights_of(each, None if by_example else w, len(x)) for name, each in weight_feeds(card.outputs).items()
    }
    if w is None:
        w = np.ones(len(x))
    elif not by_example:
        w = np.any([each.reshape(len(x), -1).any(axis=1) for each in own.values()], axis=0)
    return feeds | own | {"w": np.ascontiguousarray(w, dtype=np.float32)}


def weights_of(output: Output, w: Array | None, count: int) -> Array:
    """Return the sample weights of one output for ``count`` examples: a new float32 array [count, *steps]."""
    weights = np.ones((count, *output.steps), dtype=np.float32)
    if w is not None and output.name in (w.dtype.names or (output.name,)):
        given = part_of(w, output.name)
        weights *= given.reshape(given.shape + (1,) * (weights.ndim - given.ndim))
    return weights
