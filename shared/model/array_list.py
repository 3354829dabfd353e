"""Keep a list of unnamed arrays, as Flower exchanges them, in a ``.safetensors`` model file.

Weights are stored as float32 with at least one axis. So a tensor's name records what the list needs back, as in
``0003.float64.scalar``.
"""

from __future__ import annotations

import json
from collections.abc import Sequence

import numpy as np

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import Array


def name_arrays(arrays: Sequence[Array]) -> dict[str, Array]:
    """Return the arrays under their names in a model file."""
    names = [f"{index:04}.{each.dtype.name}{'' if each.ndim else '.scalar'}" for index, each in enumerate(arrays)]
    for index in range(1, len(arrays)):
        if _is_variance(arrays, index):
            names[index - 1] += ".running_mean"
            names[index] += ".running_var"
    return dict(zip(names, arrays, strict=True))


def _is_variance(arrays: Sequence[Array], index: int) -> bool:
    """Recognize the variance of a batch normalization, which compression must not make negative.

    PyTorch lists a mean, a variance and a counter. In Keras, they are the last of at least four equally long vectors.
    """
    own, following = arrays[index], arrays[index + 1] if index + 1 < len(arrays) else np.empty(0)
    if own.ndim != 1 or own.dtype.kind != "f" or arrays[index - 1].shape != own.shape or own.min(initial=0) < 0:
        return False
    if not following.ndim and following.dtype.kind == "i":
        return True
    shapes = [each.shape for each in arrays[: index + 1][-4:]]
    return shapes == [own.shape] * 4 and following.shape != own.shape and own.size > 1 and bool(own.all())


def read_list(file: bytes) -> dict[str, Array]:
    """Return copies of a model file's arrays by name, with their original order, dtypes and shapes.

    Raises:
        ConfigError: The file was not made from a list of arrays.
    """
    # Devices do not have the safetensors library.
    start, arrays = 8 + int.from_bytes(file[:8], "little"), {}
    try:
        for name, entry in sorted(json.loads(file[8:start]).items()):
            _, dtype, *marks = name.split(".")
            if np.dtype(dtype).name != dtype:
                raise ValueError(name)
            data = memoryview(file)[start:][slice(*entry["data_offsets"])]
            values = np.frombuffer(data, "<f4" if entry["dtype"] == "F32" else dtype)
            arrays[name] = values.astype(dtype).reshape(() if "scalar" in marks else entry["shape"])
    except (ValueError, TypeError, KeyError, AttributeError) as error:
        raise ConfigError("the model is not a list of arrays. Create it with fleetfed.from_flower()") from error
    return arrays
