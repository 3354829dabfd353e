"""Built-in models that need no TensorFlow.

`digits.tflite` is shipped whole. For the others, only the *structure* is shipped: the file with every weight set to
zero, which compresses to a few kilobytes. `load` initializes the weights with Keras's defaults.
"""

from __future__ import annotations

import math
from collections import Counter
from importlib import resources

import numpy as np
from numpy.typing import NDArray

from fleetfed.models.assembly.built import BuiltModel
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.table import write_weights
from fleetfed.shared.wire import compression

MODEL_NAMES = ("digits", "fedkeeper_cnn", "fedkeeper_dense", "flox_cnn", "wrist")


def load_card(name: str) -> ModelCard:
    """Return the card of a built-in model.

    Raises:
        ConfigError: there is no such model.
    """
    if name not in MODEL_NAMES:
        raise ConfigError(f"there is no built-in model {name!r}; choose one of: {', '.join(MODEL_NAMES)}")
    return ModelCard.decode(_read(f"{name}.card"))


def load(name: str, seed: int = 0) -> BuiltModel:
    """Return a built-in model with fresh weights.

    Args:
        name: one of `MODEL_NAMES`.
        seed: the seed of the initial weights, not negative. Equal seeds give equal files on every machine.

    Raises:
        ConfigError: there is no such model.
    """
    card = load_card(name)
    if name == "digits":
        data = bytearray(_read("digits.tflite"))
    else:
        data = bytearray(compression.decompress(_read(f"{name}.tflite.zst"), size=card.file_bytes))
    write_weights(data, card.table, initial_weights(card, seed))
    return BuiltModel(data=bytes(data), card=card)


def initial_weights(card: ModelCard, seed: int) -> NDArray[np.float32]:
    """Return initial weights by Keras's default rules: biases are 0, kernels Glorot uniform.

    The values come from PCG64's raw output, which is stable across NumPy versions. `Generator`'s methods are not.

    Args:
        card: the model's card.
        seed: a non-negative random seed.

    Returns:
        Flat float32 vector in table order.
    """
    # A large kernel is stored in parts of whole rows. Each part is initialized with the whole kernel's fan-in.
    rows = Counter[str]()
    for slot in card.tensors:
        rows[_unsplit_name(slot.name)] += slot.shape[0]
    raw = np.random.PCG64(seed)
    flat = np.zeros(card.parameters, dtype=np.float32)
    for slot, part in zip(card.tensors, card.table.splits(), strict=True):
        if slot.name.endswith("/bias"):
            continue
        *field, inputs, outputs = rows[_unsplit_name(slot.name)], *slot.shape[1:]
        limit = np.sqrt(6.0 / (math.prod(field) * (inputs + outputs)))
        unit = (np.asarray(raw.random_raw(slot.size)) >> np.uint64(11)).astype(np.float64) * 2.0**-53
        flat[part] = ((2.0 * unit - 1.0) * limit).astype(np.float32)
    return flat


def _unsplit_name(name: str) -> str:
    """Name of the tensor that a part, such as ``hidden/kernel[0:128]``, belongs to."""
    return name.partition("[")[0]


def _read(name: str) -> bytes:
    return resources.files(__name__).joinpath(name).read_bytes()
