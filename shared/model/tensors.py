"""Named weights for custom trainers and evaluators in any framework.

A model file is a .tflite, or a ``.safetensors`` file without a graph, for models that only their own code can run. Both
have a weight table, so sums, patches and versions are the same for them.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.table import read_weights, split_weights

Floats = NDArray[np.float32]


def read_tensors(file: Path | bytes, card: ModelCard) -> dict[str, Floats]:
    """Read the weights of a model file.

    Args:
        file: the model file, or its bytes.
        card: its card.

    Returns:
        Each tensor by its name in the card, as float32 in its shape in the model. They are copies that may be changed.

    Raises:
        RemoteProtocolError: the card does not fit the file.

    Examples:
        >>> import fleetfed
        >>> from fleetfed.device import read_tensors
        >>> run = fleetfed.simulate("digits", "data", rounds=1, progress=False)
        >>> weights = read_tensors(run.model, run.card)
        >>> weights["scores/bias"].shape
        (10,)
    """
    data = file.read_bytes() if isinstance(file, Path) else file
    values = split_weights(read_weights(data, card.table), card.table)
    return {slot.name: value for slot, value in zip(card.tensors, values, strict=True)}


def map_file(file: Path) -> memoryview:
    """Map a model file into memory; only the parts that are read take memory.

    Raises:
        ConfigError: it cannot be read, or is empty.
    """
    try:
        return np.memmap(file, dtype=np.uint8, mode="r").data
    except (OSError, ValueError) as error:
        raise ConfigError(f"model file {file} cannot be read: {error}") from error


def iterate_weights(file: Path, card: ModelCard) -> Iterator[tuple[slice, Floats]]:
    """Read the weights of a model file tensor by tensor, which takes less memory than all of them at once.

    Yields:
        For each tensor, its slice of the flat vector and its values, float32 of shape (size,).
    """
    with file.open("rb") as opened:
        for slot, part in zip(card.tensors, card.table.splits(), strict=True):
            opened.seek(slot.offset)
            yield part, np.fromfile(opened, dtype="<f4", count=slot.size)


def flat_weights(tensors: Mapping[str, Any], card: ModelCard) -> Floats:
    """Put weights into one vector in the order of the card's table.

    Args:
        tensors: an array, or anything that NumPy converts to one, for every tensor of the card.
        card: the model's card.

    Returns:
        float32 of shape (parameters,).

    Raises:
        ConfigError: a tensor is missing, has another shape, or is not in the card.
    """
    names = {slot.name for slot in card.tensors}
    if names != tensors.keys():
        problems = [f"{name} is missing" for name in sorted(names - tensors.keys())]
        problems += [f"{name} is not in the model" for name in sorted(tensors.keys() - names)]
        raise ConfigError(f"model {card.name}: {'; '.join(problems[:10])}")
    flat = np.empty(card.parameters, dtype=np.float32)
    for slot, part in zip(card.tensors, card.table.splits(), strict=True):
        value = np.asarray(tensors[slot.name])
        if value.shape != slot.shape:
            raise ConfigError(f"model {card.name}: {slot.name} has shape {value.shape}, expected {slot.shape}")
        flat[part] = value.reshape(-1)
    return flat
