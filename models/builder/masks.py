"""Find the steps of a model's outputs that Keras masks, by running the model on inputs with padding."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import keras
import numpy as np

from fleetfed.models.assembly.problems import CannotBuildError, Problem
from fleetfed.models.builder.interface import Interface
from fleetfed.models.builder.layers import layers_of
from fleetfed.shared.model.card import Padding


def find_padding(interface: Interface, output: int) -> Padding | None:
    """Return the rule that gives the mask of the output with this index, or None if it has no mask.

    Raises:
        CannotBuildError: the mask does not follow from the padding of one input.
    """
    layers = layers_of(interface.model)
    values = {float(layer.mask_value) for layer in layers if isinstance(layer, keras.layers.Masking)}
    values |= {0.0 for layer in layers if getattr(layer, "mask_zero", False)}
    masks = []
    for value in sorted(values):
        inputs = [
            _padded(model_input.shape, value, seed).astype(model_input.dtype)
            for seed, model_input in enumerate(interface.inputs)
        ]
        if (mask := _mask(interface, inputs, output)) is None:
            continue
        masks.append(mask)
        for index, padded_input in enumerate(inputs):
            fits = mask.ndim > 1 and padded_input.shape[: mask.ndim] == mask.shape
            if fits and np.array_equal((padded_input != value).reshape(*mask.shape, -1).any(-1), mask):
                return Padding(input=index, value=value, axes=mask.ndim - 1)
    if all(mask.all() for mask in masks):
        return None
    description = "the mask of the output does not follow from the padding of one input"
    raise CannotBuildError(
        interface.model.name, [Problem(description, "remove the mask, and give padded steps the weight 0")]
    )


@contextlib.contextmanager
def keeping_masks(model: keras.Model) -> Iterator[None]:
    """Let recurrent layers pass their mask on. Keras 3.16 drops it after an LSTM or a GRU, unlike earlier versions."""
    layers = [
        candidate
        for candidate in layers_of(model)
        if isinstance(candidate, keras.layers.RNN) and not candidate.supports_masking
    ]
    try:
        for layer in layers:
            layer.supports_masking = True
        yield
    finally:
        for layer in layers:
            layer.supports_masking = False


def _padded(shape: tuple[int, ...], value: float, seed: int) -> Any:
    """Return examples in which about a third of the steps along the first axis equal ``value``."""
    x = np.full((8, *shape), float(value != 1))
    x[np.random.default_rng(seed).random(x.shape[:2]) < 1 / 3] = value
    return x


def _mask(interface: Interface, inputs: list[Any], output: int) -> Any:
    with keeping_masks(interface.model):
        mask = getattr(keras.tree.flatten(interface.call(inputs, training=False))[output], "_keras_mask", None)
    return None if mask is None else np.asarray(mask)
