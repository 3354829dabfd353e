"""Recognize a version whose weights are still random, without any data. Pure.

A card says how its model arrived. Rounds and publications change the weights, so `guess_start` judges a version again.
"""

from __future__ import annotations

import math

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.model.card import INFERENCE_SIGNATURES, ModelCard
from fleetfed.shared.model.ordinary.write_back import BIAS_ROLE, KERNEL_ROLE, differs_from_import
from fleetfed.shared.model.recipe import start_of
from fleetfed.shared.model.start import Layer, Source, Start, guess_start, layers_of
from fleetfed.shared.model.table import read_weights


def is_untrained(file: bytes, card: ModelCard) -> bool:
    """Return whether a model's output layer still has its initial values, even if its base is trained."""
    return start_of_weights(file, card) is not Start.TRAINED


def has_trained_layers(file: bytes, card: ModelCard) -> bool:
    """Return whether any part of a Keras model may be trained, such as a pretrained base under a new head."""
    return card.may_have_trained_base or start_of_weights(file, card) is not Start.RANDOM


def start_of_weights(file: bytes, card: ModelCard) -> Start:
    """Return how a model would start from this version's weight table."""
    # The table may lack the head, or hold only added classes, which start with equal weights.
    lacks_head = _has_frozen_class_layer(card) or (card.added_classes and card.counts_as_trained)
    if card.is_pretrained or card.is_local_detector or lacks_head:
        return Start.TRAINED
    if card.origin is not None and not card.counts_as_trained:
        return Start.TRAINED if differs_from_import(file, card) else start_of(card)
    weights = read_weights(file, card.table)
    parts = zip(card.tensors, card.table.splits(), strict=True)
    tensors = {slot.name: weights[part].reshape(slot.shape) for slot, part in parts}
    widths = {output.shape[-1] for output in card.outputs if output.shape} | ({card.classes} - {0})
    if not card.is_imported or card.signatures == INFERENCE_SIGNATURES:
        return guess_start(layers_of(tensors.items(), widths, is_named=bool(card.inputs)))
    # Without a bias, nothing in an import's rescaled filters shows that they have changed.
    if not (card.counts_as_trained or any(name.endswith(BIAS_ROLE) for name in tensors)):
        return start_of(card)
    return guess_start(_imported_layers(tensors, widths))


def _imported_layers(tensors: dict[str, NDArray[np.float32]], widths: set[int]) -> list[Layer]:
    """Return an import's layers. It has divided each filter by a power of two, so restore PyTorch's range."""
    layers = []
    for name, kernel in tensors.items():
        if name.endswith(f"/{KERNEL_ROLE}") and not name.startswith("depthwise"):
            peaks = np.maximum(np.abs(kernel).max(tuple(range(1, kernel.ndim)), keepdims=True), 1e-30)
            restored = kernel * np.exp2(np.floor(np.log2(1.01 / math.sqrt(kernel[0].size) / peaks)))
            bias = tensors.get(name.removesuffix(KERNEL_ROLE) + BIAS_ROLE)
            layers.append(Layer(restored, bias, len(kernel) in widths, Source.CONVERTER))
    return layers


def _has_frozen_class_layer(card: ModelCard) -> bool:
    """Return whether only layers before the class scores learn, such as adapters. Nobody freezes a random head."""
    has_frozen_layers = bool(card.local_base) or card.may_have_trained_base
    # The table of an inference-only file has the converter's layout.
    if card.signatures == INFERENCE_SIGNATURES:
        return False
    # One layer may compute the scores of several steps, so its width is a multiple of the output's.
    scores = card.output.shape[-1] if card.classes else 1
    layer_widths = (slot.shape[-1] if card.signatures else slot.shape[0] for slot in card.tensors)
    return has_frozen_layers and not any(width % scores == 0 for width in layer_widths)
