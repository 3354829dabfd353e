"""Load examples through custom functions: sensor sources and preprocessing.

A function returns ``(x, y)``, ``(x, y, sample_weight)``, or a dict with the arrays that an ``.npz`` would have. As in
Keras, each of the three may be a dict by input or output, and the last two a list by output. A sensor may also yield a
sequence of such batches. For an autoencoder, ``x`` alone is enough.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

import numpy as np

from fleetfed.shared.data.columns import in_model_order
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.files import MIB, Content, count, from_arrays, size_error
from fleetfed.shared.data.targets import Targets
from fleetfed.shared.errors import ConfigError, DataError, DataProblem
from fleetfed.shared.model.arrays import Array, by_position
from fleetfed.shared.system import progress
from fleetfed.shared.system.plugins import load_function

_MOST_EMPTY: Final = 1000
"""Batches without examples, one after the other, after which a sensor has no more."""


def read(config: DataConfig, targets: Targets) -> Content:
    """Call the configured data function, and return its examples.

    Raises:
        DataError: it fails, or gives no examples, or too many.
        ConfigError: there is no such function.
    """
    value = _call(config.function)
    if isinstance(value, tuple | Mapping | np.ndarray):
        return as_content(value, config, targets, config.function)
    if not isinstance(value, Iterable):
        raise DataError(
            DataProblem.UNREADABLE,
            f"{config.function} returned {type(value).__name__}, expected (x, y) or an iterable of (x, y) pairs",
        )
    return join(_guarded(iter(value), config.function), config, targets, config.function)


def join(values: Iterable[Any], config: DataConfig, targets: Targets, where: str) -> Content:
    """Concatenate batches in the forms that a function returns, within the size limits.

    Raises:
        DataError: they differ in shape, or have no examples, or too many.
    """
    return _joined(_batches(values, config, targets, where), where)


def process(config: DataConfig, content: Content, targets: Targets) -> Content:
    """Apply the configured preprocessing function to the loaded data.

    Raises:
        DataError: it fails, or gives no examples.
        ConfigError: there is no such function.
    """
    x: Any = content.x if len(content.x) > 1 else next(iter(content.x.values()))
    value = _call(config.processing, x, content.y, *([] if content.w is None else [content.w]))
    return as_content(value, config, targets, config.processing)._replace(notes=content.notes, columns=content.columns)


def _guarded(values: Iterator[Any], reference: str) -> Iterator[Any]:
    try:
        yield from itertools.takewhile(lambda item: item is not None, values)
    except (Exception, SystemExit) as error:
        raise _failure(reference, error) from error


def _batches(values: Iterable[Any], config: DataConfig, targets: Targets, where: str) -> Iterator[Content]:
    examples = size = empty = 0
    for item in values:
        batch = as_content(item, config, targets, where)
        more = count(batch, where)
        empty = 0 if more else empty + 1
        if empty > _MOST_EMPTY:
            raise DataError(
                DataProblem.MISSING,
                f"{where} yields only empty batches; it must return when it has no more data",
            )
        progress.advance()
        examples += more
        size += batch.nbytes
        # Checked while reading: a sensor's generator may be infinite.
        if size > config.max_mib * MIB or examples > config.max_examples:
            raise size_error(where, config, f"{examples} examples, {size / MIB:.1f} MiB so far")
        yield batch


class _Column:
    """An array that grows in place, so that the batches and their concatenation are never in memory together."""

    def __init__(self, first: Array) -> None:
        self._data = bytearray()
        self._dtype, self._shape = first.dtype, first.shape[1:]

    def append(self, batch: Array) -> None:
        """Add examples; raise `ValueError` or `TypeError` if they are of another shape or kind."""
        if batch.shape[1:] != self._shape:
            raise ValueError
        if (dtype := np.promote_types(self._dtype, batch.dtype)) != self._dtype:
            self._data, self._dtype = bytearray(self.array().astype(dtype).data), dtype
        self._data += batch.astype(dtype, copy=False).tobytes()

    def array(self) -> Array:
        return np.frombuffer(self._data, dtype=self._dtype).reshape(-1, *self._shape)


def _joined(batches: Iterator[Content], reference: str) -> Content:
    columns: dict[tuple[str, str], _Column] = {}
    batch = None
    for batch in batches:
        parts = {("x", name): part for name, part in batch.x.items()}
        if batch.w is not None:
            parts["w", ""] = batch.w
        if batch.y is not None:
            # pandas keeps text as objects.
            parts["y", ""] = batch.y.astype(str) if batch.y.dtype.hasobject else batch.y
        if any(part.dtype.hasobject for part in parts.values()):
            raise DataError(DataProblem.UNREADABLE, f"{reference}: x has dtype object, expected numbers")
        if not all(part.size for part in parts.values()):
            continue
        columns = columns or {name: _Column(part) for name, part in parts.items()}
        try:
            for name in columns.keys() | parts.keys():
                columns[name].append(parts[name])
        except (ValueError, TypeError, KeyError) as error:
            raise DataError(DataProblem.UNREADABLE, f"{reference} returned batches with different shapes") from error
    if batch is None:
        raise DataError(DataProblem.UNREADABLE, f"{reference} returned no batches")
    if not columns:
        return batch
    arrays = {key: each.array() for key, each in columns.items()}
    x = {name: arrays["x", name] for name in batch.x}
    return Content(x, arrays.get(("y", "")), columns=batch.columns, w=arrays.get(("w", "")))


def column_names(value: object) -> tuple[str, ...]:
    """Return the column names of ``x`` or of a pair ``(x, y)``, if ``x`` is a data frame; else nothing."""
    names = tuple(getattr(value[0] if isinstance(value, tuple) and value else value, "columns", ()))
    return names if all(isinstance(name, str) for name in names) else ()


def as_content(value: Any, config: DataConfig, targets: Targets, where: str) -> Content:
    """Return a function's result in the form of data read from a file."""
    x: Any
    x, y, w = (*value, None)[:3] if isinstance(value, tuple) and len(value) in (2, 3) else (value, None, None)
    if isinstance(x, np.ndarray) and x.dtype.names:
        x = {name: x[name] for name in x.dtype.names}
    several = isinstance(x, Mapping)
    if isinstance(x, tuple) or not (several or y is not None or (isinstance(x, np.ndarray) and not targets.needed)):
        raise DataError(DataProblem.UNREADABLE, f"{where}: expected a pair (x, y), got {type(value).__name__}")
    if columns := column_names(value):
        columns = tuple(
            columns[at] for at in in_model_order(columns, targets.card, where, processed=bool(config.processing))
        )
        x = x[list(columns)]
    try:
        arrays = {str(name): np.asarray(part) for name, part in (x.items() if several else [(config.x, x)])}
        examples = next((len(part) for part in arrays.values() if part.ndim), 0)
        for stem, given in ((config.y, y), (config.sample_weight, w)):
            arrays |= _named_parts(stem, by_position(given, examples, len(targets.outputs)))
    except ValueError as error:
        message = f"{where}: x or y is not an array ({error}); all examples must have the same shape"
        raise DataError(DataProblem.UNREADABLE, message) from error
    try:
        return from_arrays(where, list(arrays), arrays.__getitem__, config, targets)._replace(columns=columns)
    except ConfigError as error:
        raise DataError(DataProblem.UNREADABLE, str(error)) from error


def _named_parts(stem: str, value: Any) -> dict[str, Array]:
    """Return targets or sample weights under the names that they have in an ``.npz``."""
    if isinstance(value, np.ndarray) and value.dtype.names:
        value = {name: value[name] for name in value.dtype.names}
    if isinstance(value, Mapping):
        return {f"{stem}_{name}": np.asarray(part) for name, part in value.items() if part is not None}
    return {} if value is None else {stem: np.asarray(value)}


def _call(reference: str, *arguments: Any) -> Any:
    function = load_function(reference)
    try:
        return function(*arguments)
    # The function is the user's own and may raise anything; the message must reach the person who configured it.
    except (Exception, SystemExit) as error:
        raise _failure(reference, error) from error


def _failure(reference: str, error: BaseException) -> DataError | MemoryError:
    if isinstance(error, MemoryError):
        return MemoryError(f"{reference} ran out of memory")
    return DataError(DataProblem.UNREADABLE, f"{reference} failed: {type(error).__name__}: {error}")
