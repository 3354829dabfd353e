"""Build a graph-free model file and its card from named tensors of any framework. Needs no TensorFlow."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import numpy as np

from fleetfed.shared.errors import ConfigError, RemoteProtocolError
from fleetfed.shared.model.arrival import with_arrival
from fleetfed.shared.model.card import ModelCard, Output, Task, TensorKind, file_fields
from fleetfed.shared.model.table import FLOAT32, TensorSlot, WeightTable
from fleetfed.shared.system import extras
from fleetfed.shared.wire import limits

_MOVING_MEAN_NAME_PATTERN: Final = re.compile(r"(^|[./])(running|moving)_mean$")
_MOVING_VARIANCE_NAME_PATTERN: Final = re.compile(r"(^|[./])(running|moving)_var(iance)?$")
"""Names that PyTorch, Flax and Keras give to the moving averages of batch normalization."""


def build_from_tensors(
    tensors: Mapping[str, Any],
    *,
    name: str,
    classes: int = 0,
    class_names: Sequence[str] = (),
    constants: Mapping[str, Any] | None = None,
    metadata: tuple[str, Any] | None = None,
) -> tuple[bytes, ModelCard]:
    """Make a model file of weights that a custom trainer will train.

    Args:
        tensors: arrays by name, such as a PyTorch ``state_dict``. Floating-point arrays become float32. Other arrays,
            such as counters, are left out.
        name: the model's name.
        classes: number of classes for classification, or 0 for regression.
        class_names: one name per class, or empty.
        constants: arrays that are stored unchanged, outside the weight table, so that they never change.
        metadata: a key and a JSON value for the file's header. Only one entry is allowed, because safetensors would
            write several in a random order.

    Returns:
        A ``.safetensors`` file and its card.

    Raises:
        ConfigError: there is nothing to train, a value is not finite, or the model is too large.
    """
    extras.require("coordinator", "safetensors", purpose="a model of named tensors")
    from safetensors.numpy import save

    arrays = {key: np.asarray(value) for key, value in tensors.items()}
    # A value that is too large for float32 becomes infinity, which is rejected below.
    with np.errstate(over="ignore"):
        # Scalars become vectors, because a weight table cannot represent them.
        weights = {
            key: np.ascontiguousarray(np.atleast_1d(value), dtype=np.float32)
            for key, value in arrays.items()
            if np.issubdtype(value.dtype, np.floating) and value.size
        }
    if not weights:
        raise ConfigError("the model has no weights, because none of its tensors is floating-point")
    for key, value in weights.items():
        if not np.isfinite(value).all():
            raise ConfigError(f"tensor {key!r} contains NaN, infinity or a number that is too large for float32")
    data = save({**weights, **(constants or {})}, {metadata[0]: json.dumps(metadata[1])} if metadata else None)
    if len(data) > limits.MAX_BLOB_BYTES:
        raise ConfigError(
            f"model {name} is too large: its file has {len(data)} bytes, and the limit is {limits.MAX_BLOB_BYTES}. "
            "Train fewer tensors, and leave the frozen ones on the devices. See docs/how-to/pytorch.md"
        )
    slots = tuple(slot for slot in _slots(data) if slot.name in weights)
    try:
        WeightTable(tensors=slots).validate(len(data))
        card = ModelCard(
            name=name,
            builder="named tensors",
            inputs=(),
            outputs=(
                Output(
                    shape=(classes,) if classes else (),
                    task=Task.CLASSIFICATION if classes else Task.REGRESSION,
                    loss="",
                    classes=classes,
                    class_names=tuple(class_names),
                ),
            ),
            batch=1,
            kinds=tuple(_kind(slot.name) for slot in slots),
            signatures=(),
            **file_fields(data, slots),
        )
        card = with_arrival(data, card)
        card.check_readable()
        return data, ModelCard.decode(card.encode())
    except RemoteProtocolError as error:
        raise ConfigError(f"model {name}: {error}") from error


def read_arrays(path: Path) -> dict[str, Any]:
    """Read named arrays from an ``.npz`` or ``.safetensors`` file; nothing is unpickled.

    Raises:
        ConfigError: the file cannot be read, or has another format.
    """
    try:
        if path.stat().st_size > 2 * limits.MAX_BLOB_BYTES:
            raise ConfigError(f"{path} exceeds the limit of {2 * limits.MAX_BLOB_BYTES} bytes")
        if path.suffix == ".npz":
            with np.load(path, allow_pickle=False) as file:
                return {name: file[name] for name in file.files}
        if path.suffix == ".safetensors":
            extras.require("coordinator", "safetensors", purpose="a .safetensors file")
            from safetensors.numpy import load_file

            return dict(load_file(path))
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror or error}") from error
    # Both libraries raise errors of many kinds for a corrupt file.
    except Exception as error:
        if isinstance(error, ConfigError):
            raise
        raise ConfigError(f"{path} is corrupt or does not match its file extension: {error}") from error
    raise ConfigError(
        f"{path}: expected .npz or .safetensors; save a PyTorch model with "
        "safetensors.torch.save_file(model.state_dict(), 'model.safetensors')"
    )


def _slots(data: bytes) -> tuple[TensorSlot, ...]:
    """Find the tensors from the file's header. The file holds the header's length, the JSON header and the values."""
    start = 8 + int.from_bytes(data[:8], "little")
    header = json.loads(data[8:start])
    header.pop("__metadata__", None)
    entries = sorted(header.items(), key=lambda item: item[1]["data_offsets"])
    return tuple(
        TensorSlot(name=name, shape=tuple(entry["shape"]), dtype=FLOAT32, offset=start + entry["data_offsets"][0])
        for name, entry in entries
    )


def _kind(name: str) -> TensorKind:
    if _MOVING_MEAN_NAME_PATTERN.search(name):
        return TensorKind.MEAN
    return TensorKind.VARIANCE if _MOVING_VARIANCE_NAME_PATTERN.search(name) else TensorKind.TRAINED
