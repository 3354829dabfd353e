"""Find the weights in a model file by the sentinel method.

Every variable is filled with unique random values (sentinels), which must then appear in the file exactly once. That
gives the offset at which the weight is stored. (With real values, all-zero biases of equal length would share one
buffer.) The sentinels come from a fixed seed, so the same model gives the same file.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.table import FLOAT32, TensorSlot

_MAX_WEIGHT_SEARCH_ATTEMPTS = 4


def with_sentinels(
    shapes: Mapping[str, tuple[int, ...]], write: Callable[[Sequence[NDArray[np.float32]]], bytes]
) -> tuple[bytes, tuple[TensorSlot, ...]]:
    """Write a file with sentinels in place of the weights, and return it with its weight table.

    Args:
        shapes: the shape of each weight, by name.
        write: returns the file whose weights have the given values.

    Raises:
        ConfigError: a weight was not found exactly once.
    """
    reason = ""
    for seed in range(_MAX_WEIGHT_SEARCH_ATTEMPTS):
        rng = np.random.default_rng([seed, 0x5E471E1])
        sentinels = [rng.uniform(0.5, 1.0, size=shape).astype(np.float32) for shape in shapes.values()]
        data = write(sentinels)
        try:
            return data, locate(data, list(shapes), sentinels)
        except ConfigError as error:
            # Four random bytes (a bias of one value) may occur twice by chance, so retry with other values.
            reason = str(error)
    raise ConfigError(reason)


def locate(data: bytes, names: Sequence[str], values: Sequence[NDArray[np.float32]]) -> tuple[TensorSlot, ...]:
    """Find weights in a file by their values.

    Raises:
        ConfigError: a weight is missing or appears more than once.
    """
    slots = []
    for name, value in zip(names, values, strict=True):
        raw = value.tobytes()
        offset = data.find(raw)
        if offset < 0 or data.find(raw, offset + 1) >= 0:
            occurrence = "more than once" if offset >= 0 else "nowhere"
            raise ConfigError(
                f"weight {name} appears {occurrence} in the converted file, so its offset cannot be determined"
            )
        slots.append(TensorSlot(name=name, shape=value.shape, dtype=FLOAT32, offset=offset))
    return tuple(slots)
