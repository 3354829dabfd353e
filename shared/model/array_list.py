"""Keep a list of arrays, as Flower exchanges them, in a ``.safetensors`` model file.

Weights are stored as float32 with at least one axis. So each array has a label that records its position, dtype and
whether it is a scalar, as in ``0003.float64.scalar``. An array without a name is stored under its label. Named arrays
keep their names, and the file's metadata holds their labels.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Collection, Iterator, Sequence
from typing import Any, Final

import numpy as np

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import Array

LABELS_METADATA_KEY: Final = "labels"
"""The key in the metadata whose value maps each label to its array's name."""


def name_arrays(arrays: Sequence[Array], variances: Collection[int] | None = None) -> dict[str, Array]:
    """Return the arrays under their labels.

    Args:
        arrays: The model's arrays, in Flower's order.
        variances: The indices of batch normalizations' variances, which compression must not make negative. Each
            directly follows its mean in the list. By default, variances are recognized by their position.
    """
    names = [f"{index:04}.{array.dtype.name}{'' if array.ndim else '.scalar'}" for index, array in enumerate(arrays)]
    if variances is None:
        variances = _pytorch_variances(arrays) | _keras_variances(arrays)
    for index in variances:
        names[index - 1] += ".running_mean"
        names[index] += ".running_var"
    return dict(zip(names, arrays, strict=True))


def _pytorch_variances(arrays: Sequence[Array]) -> set[int]:
    """Find the variances between a mean and a counter, as PyTorch lists them."""
    indices = set()
    for index in range(1, len(arrays) - 1):
        mean, variance, counter = arrays[index - 1 : index + 2]
        is_vector = variance.ndim == 1 and variance.dtype.kind == "f" and mean.shape == variance.shape
        if is_vector and variance.min(initial=0) >= 0 and not counter.ndim and counter.dtype.kind == "i":
            indices.add(index)
    return indices


def _keras_variances(arrays: Sequence[Array]) -> set[int]:
    """Find the variances in each run of equally long vectors."""
    indices = set()
    start = 0
    for (shape, kind), group in itertools.groupby(arrays, lambda array: (array.shape, array.dtype.kind)):
        run = list(group)
        if len(shape) == 1 and shape[0] > 1 and kind == "f":
            indices |= {start + index for index in _variances_in(run)}
        start += len(run)
    return indices


def _variances_in(run: Sequence[Array]) -> Iterator[int]:
    """Yield the variances' indices, last first. Keras lists a scale and/or an offset, a mean, and then a variance."""

    def is_variance(index: int) -> bool:
        # The preceding vector must be a mean. A vector of ones is instead the initial scale of another normalization.
        return index >= 2 and bool(run[index].min() > 0) and not np.all(run[index - 1] == 1)

    last = len(run) - 1
    # The run may end with the two vectors of a layer normalization.
    candidates = [last, last - 2]
    # It may also end with a PReLU's slopes. Two layer normalizations look alike, but `run[last - 3]` is positive.
    if last >= 3 and run[last - 3].min() <= 0:
        candidates.append(last - 1)
    while variances := [index for index in candidates if is_variance(index)]:
        yield variances[0]
        candidates = [variances[0] - 4, variances[0] - 3]


def read_list(file: bytes) -> dict[str, Array]:
    """Return copies of a model file's arrays by name, with their original order, dtypes and shapes.

    Raises:
        ConfigError: The file was not made from a list of arrays.
    """
    arrays = {}
    try:
        start, header, names = _read_header(file)
        for label, name in sorted((names or {key: key for key in header}).items()):
            _, dtype, *marks = label.split(".")
            if np.dtype(dtype).name != dtype:
                raise ValueError(label)
            entry = header[name]
            data = memoryview(file)[start:][slice(*entry["data_offsets"])]
            values = np.frombuffer(data, "<f4" if entry["dtype"] == "F32" else dtype)
            arrays[name] = values.astype(dtype).reshape(() if "scalar" in marks else entry["shape"])
    except (ValueError, TypeError, KeyError, AttributeError) as error:
        raise ConfigError("the model is not a list of arrays. Create it with fleetfed.from_flower()") from error
    return arrays


def read_record(file: bytes) -> dict[str, Array]:
    """Return the arrays of `read_list` under the keys of Flower's ``ArrayRecord``: their names, or their positions."""
    arrays = read_list(file)
    _, _, names = _read_header(file)
    if names:
        return arrays
    return dict(zip(positions(len(arrays)), arrays.values(), strict=True))


def positions(count: int) -> list[str]:
    """Return the keys that an ``ArrayRecord`` gives to arrays without names."""
    return [str(index) for index in range(count)]


def _read_header(file: bytes) -> tuple[int, dict[str, Any], dict[str, str]]:
    """Return where the values start, the tensors' entries, and the names by label if the arrays have names."""
    # Parse the header by hand, because devices do not have the safetensors library.
    start = 8 + int.from_bytes(file[:8], "little")
    header = json.loads(file[8:start])
    metadata = header.pop("__metadata__", {})
    return start, header, json.loads(metadata.get(LABELS_METADATA_KEY, "{}"))
