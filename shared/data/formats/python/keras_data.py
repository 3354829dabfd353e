"""Read a ``tf.data.Dataset`` or a Keras ``PyDataset`` as the batches that a data function yields.

This module imports neither library. Whoever has such a dataset has imported them.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from typing import Any, Final

import numpy as np

from fleetfed.shared.data.intake import MIB
from fleetfed.shared.errors import DataError, DataProblem

MAX_BATCHES_OF_UNKNOWN_LENGTH: Final = 50_000
MAX_MIB_OF_UNKNOWN_LENGTH: Final = 1024
"""A dataset that does not know its length is assumed to be endless once it exceeds either limit."""


def is_dataset(value: object) -> bool:
    """Return whether a value is a ``tf.data.Dataset`` or a ``PyDataset``."""
    return _is_tf_dataset(value) or _is_py_dataset(value)


def _is_tf_dataset(value: object) -> bool:
    tensorflow = sys.modules.get("tensorflow")
    return tensorflow is not None and isinstance(value, tensorflow.data.Dataset)


def _is_py_dataset(value: object) -> bool:
    keras = sys.modules.get("keras")
    return keras is not None and isinstance(value, keras.utils.PyDataset)


def batches(source: Any, where: str) -> Iterator[Any]:
    """Yield the batches of one epoch, with NumPy arrays. Lists of inputs, targets or weights become dictionaries.

    Raises:
        DataError: The dataset is endless, or yields single examples.
    """
    items = _read_tf_dataset(source, where) if _is_tf_dataset(source) else _read_py_dataset(source, where)
    for item in items:
        parts = _as_arrays(tuple(item) if isinstance(item, tuple | list) else (item,), where)
        x, *rest = map(_keyed_by_position, parts)
        yield (x, *rest) if rest else x


def _keyed_by_position(part: Any) -> Any:
    """In a dataset, a list always has one array per input or output. Later steps could take it for a list of rows."""
    if not isinstance(part, list):
        return part
    return {str(index): array for index, array in enumerate(part) if array is not None}


def _read_py_dataset(source: Any, where: str) -> Iterator[Any]:
    length = source.num_batches
    if length is None:
        raise DataError(DataProblem.UNREADABLE, f"{where} is endless. Let `num_batches` return the length of one epoch")
    source.on_epoch_begin()
    for index in range(length):
        yield source[index]
    source.on_epoch_end()


def _read_tf_dataset(source: Any, where: str) -> Iterator[Any]:
    tensorflow = sys.modules["tensorflow"]
    remedy = "Remove `repeat()`, or end it after one epoch with `take(steps_per_epoch)`"
    length = int(source.cardinality())
    if length == tensorflow.data.INFINITE_CARDINALITY:
        raise DataError(DataProblem.UNREADABLE, f"{where} is endless. {remedy}")
    spec = source.element_spec
    shapes = [part.shape for part in tensorflow.nest.flatten(spec[0] if isinstance(spec, tuple) else spec)]
    # `batch` leaves the length of the first axis unknown, so a vector of a fixed length is one example's features.
    if all(shape.rank == 1 and shape.is_fully_defined() for shape in shapes):
        raise DataError(
            DataProblem.UNREADABLE,
            f"{where} yields single examples of shape {shapes[0]}, expected batches. Call `batch(32)`. "
            "If these are batches of scalars, omit `drop_remainder`",
        )
    total_bytes = 0
    for count, item in enumerate(source.as_numpy_iterator(), start=1):
        total_bytes += sum(np.asarray(part).nbytes for part in tensorflow.nest.flatten(item))
        is_too_long = count > MAX_BATCHES_OF_UNKNOWN_LENGTH or total_bytes > MAX_MIB_OF_UNKNOWN_LENGTH * MIB
        if is_too_long and length == tensorflow.data.UNKNOWN_CARDINALITY:
            raise DataError(
                DataProblem.UNREADABLE,
                f"{where} seems endless: its length is unknown, and it has not ended after {count:,} batches with "
                f"{total_bytes / MIB:,.0f} MiB. {remedy}. If it does end, declare its length with "
                "`apply(tf.data.experimental.assert_cardinality(batches))`",
            )
        yield item


def _as_arrays(value: Any, where: str) -> Any:
    """Return a batch's tensors as arrays, in the same structure, but with lists for tuples."""
    if value is None:
        return None
    if isinstance(value, Mapping):
        return {name: _as_arrays(part, where) for name, part in value.items()}
    is_plain_list = isinstance(value, list) and not any(hasattr(part, "shape") and len(part.shape) for part in value)
    if isinstance(value, tuple | list) and not is_plain_list:
        return [_as_arrays(part, where) for part in value]
    array = np.asarray(value)
    if not array.ndim:
        raise DataError(DataProblem.UNREADABLE, f"{where} yields single examples, expected batches. Call `batch(32)`")
    # TensorFlow's strings are bytes.
    if array.dtype == object and all(isinstance(item, bytes) for item in array.flat):
        return np.char.decode(array.astype(bytes), "utf-8")
    return array
