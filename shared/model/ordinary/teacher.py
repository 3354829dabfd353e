"""Read the weights with which a model was built. They answer the blends that devices rehearse.

An imported model's original file has them already. Any other model carries a copy: a float32 scale for each tensor,
and then all values as float16. In a ``.safetensors`` file, that copy is Base64 text in the header, so that the file
has no tensor that the module lacks.
"""

from __future__ import annotations

import base64
from typing import Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.ordinary.stored import read_weight
from fleetfed.shared.model.ordinary.write_back import BATCH_NORM_EPSILON, BATCH_NORM_ROLES, KERNEL_ROLE, filter_gains
from fleetfed.shared.model.table import read_weights, split_weights

Floats = NDArray[np.float32]

_MAX_ADDED_CLASS_LOGIT: Final = -10.0
_MAX_PACKED_VALUE: Final = 2.0**15
_NEUTRAL_NORMALIZATION: Final = dict(zip(BATCH_NORM_ROLES, (1.0, 0.0, 0.0, 1 - BATCH_NORM_EPSILON), strict=True))
"""A restored batch normalization starts without any effect, and so do these values."""


def pack_weights(file: bytes, card: ModelCard) -> bytes:
    """Return the copy of a model's current weights that `read_teacher` reads."""
    tensors = split_weights(read_weights(file, card.table), card.table)
    scales = np.array([max(np.abs(tensor).max() / _MAX_PACKED_VALUE, 1e-30) for tensor in tensors], "<f4")
    values = [(tensor / scale).astype("<f2").tobytes() for tensor, scale in zip(tensors, scales, strict=True)]
    packed = b"".join([scales.tobytes(), *values])
    return packed if card.signatures else base64.b64encode(packed)


def read_teacher(file: bytes | memoryview, card: ModelCard) -> Floats:
    """Return the first weights of any version of a model whose card has ``blends``, as a flat vector.

    Raises:
        ConfigError: the file does not hold them.
    """
    assert card.blends is not None
    try:
        if card.blends.teacher is None:
            return _weights_of_original(file, card)
        return _unpack(card.blends.teacher.read(file), card)
    except (ValueError, KeyError, IndexError) as error:
        raise ConfigError(
            f"model {card.name} does not hold its first weights ({error}). Build the model again"
        ) from error


def deny_added_classes(card: ModelCard, logits: Floats) -> Floats:
    """Return the first weights' logits as rehearsal targets. A rehearsed example is never of an added class."""
    is_added = np.arange(logits.shape[-1]) >= logits.shape[-1] - card.added_classes
    return np.where(is_added, np.minimum(logits.min(axis=-1, keepdims=True), _MAX_ADDED_CLASS_LOGIT), logits)


def _unpack(stored: bytes, card: ModelCard) -> Floats:
    packed = stored if card.signatures else base64.b64decode(stored)
    scales = np.frombuffer(packed, "<f4", len(card.tensors))
    flat = np.frombuffer(packed, "<f2", card.parameters, scales.nbytes).astype(np.float32)
    for part, scale in zip(card.table.splits(), scales, strict=True):
        flat[part] *= scale
    return flat


def _weights_of_original(file: bytes | memoryview, card: ModelCard) -> Floats:
    assert card.origin is not None
    original = bytearray(card.origin.file.read(file))
    layers = {layer.name: layer for layer in card.origin.layers}
    flat = np.empty(card.parameters, np.float32)
    for slot, part in zip(card.tensors, card.table.splits(), strict=True):
        name, _, role = slot.name.rpartition("/")
        layer = layers[name]
        if role in _NEUTRAL_NORMALIZATION:
            flat[part] = _NEUTRAL_NORMALIZATION[role]
            continue
        values = read_weight(original, layer.weights[role]).values()
        if role == KERNEL_ROLE:
            values = values / filter_gains(values, is_depthwise=layer.is_depthwise)
        flat[part] = (values[list(layer.filters)] if layer.filters else values).reshape(-1)
    return flat
