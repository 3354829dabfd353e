"""Decide whether a model arrives with a trained output layer. Pure.

A builder decides this once, and stores it in the card. After a round, the weights can no longer tell.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.table import read_weights
from fleetfed.shared.model.untrained import has_pytorch_range, is_untrained

_MIN_FILLED_FRACTION_OF_INITIAL_RANGE: Final = 0.8


def with_arrival(file: bytes, card: ModelCard) -> ModelCard:
    """Return the card of a newly built model, with `ModelCard.arrived_trained` decided from its weights.

    A custom initializer that leaves no constant bias is mistaken for training.
    """
    return replace(card, arrived_trained=_has_trained_output_layer(file, card))


def _has_trained_output_layer(file: bytes, card: ModelCard) -> bool:
    if _has_frozen_class_layer(card):
        return True
    if is_untrained(file, card):
        return False
    weights = read_weights(file, card.table)
    tensors = {}
    for slot, part in zip(card.tensors, card.table.splits(), strict=True):
        tensors[slot.name] = weights[part].reshape(slot.shape)
    if all(_is_constant(values) for values in tensors.values()):
        return False
    widths = {output.shape[-1] for output in card.outputs if output.shape}
    if card.signatures:
        return not _has_new_keras_layer_without_bias(tensors, widths)
    return not _has_new_layer_of_any_name(tensors.values(), widths)


def _has_frozen_class_layer(card: ModelCard) -> bool:
    """Return whether only layers before the class scores learn, such as adapters. Nobody freezes a random head."""
    has_frozen_layers = bool(card.local_base) or card.may_have_trained_base
    # One layer may compute the scores of several steps, so its width is a multiple of the output's.
    scores = card.output.shape[-1] if card.classes else 1
    layer_widths = (slot.shape[-1] if card.signatures else slot.shape[0] for slot in card.tensors)
    return has_frozen_layers and not any(width % scores == 0 for width in layer_widths)


def _has_new_keras_layer_without_bias(tensors: Mapping[str, NDArray[np.float32]], widths: Collection[int]) -> bool:
    """Return whether a kernel that is as wide as an output has Keras's initial values, and no bias that could tell."""
    for name, kernel in tensors.items():
        lacks_bias = name.endswith("/kernel") and f"{name.removesuffix('kernel')}bias" not in tensors
        if lacks_bias and kernel.shape[-1] in widths and _has_glorot_range(kernel):
            return True
    return False


def _has_new_layer_of_any_name(tensors: Collection[NDArray[np.float32]], widths: Collection[int]) -> bool:
    """Judge a custom trainer's tensors by their shapes, because it may name them anything."""
    vectors = [values for values in tensors if values.ndim == 1]
    if widths:
        return any(_is_constant(vector) for vector in vectors if vector.size in widths)
    # The output layer cannot be found without its width, so the whole model must be new.
    if vectors and all(_is_constant(vector) for vector in vectors):
        return True
    kernels = [values for values in tensors if values.ndim > 1]
    return bool(kernels) and all(has_pytorch_range(kernel) or _has_glorot_range(kernel) for kernel in kernels)


def _is_constant(values: NDArray[np.float32]) -> bool:
    """Return whether all values are equal. A single value counts only if it is zero."""
    return bool(values.min() == values.max()) if values.size > 1 else not values.any()


def _has_glorot_range(kernel: NDArray[np.float32]) -> bool:
    """Return whether a kernel just fills the range that Keras draws it from. Training moves some values beyond it."""
    if kernel.ndim < 2:
        return False
    *field, inputs, outputs = kernel.shape
    bound = math.sqrt(6 / (math.prod(field) * (inputs + outputs)))
    return _MIN_FILLED_FRACTION_OF_INITIAL_RANGE * bound < float(np.abs(kernel).max()) <= float(np.float32(bound))
