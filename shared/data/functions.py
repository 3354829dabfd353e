"""Load examples through custom functions: sensor sources and preprocessing.

A function returns a pair ``(x, y)``, or a dict with the arrays that an ``.npz`` would have. A sensor may also yield a
sequence of such batches. For an autoencoder, ``x`` alone is enough.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

import numpy as np

from fleetfed.shared.data.arrays import Array
from fleetfed.shared.data.columns import in_model_order
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.files import MIB, Content, choose_arrays, count, size_error
from fleetfed.shared.data.targets import Targets
from fleetfed.shared.errors import ConfigError, DataError, DataProblem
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
    value = _call(config.processing, x, content.y)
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
    columns: dict[str | None, _Column] = {}
    batch = None
    for batch in batches:
        parts: dict[str | None, Array] = {name: part for name, part in batch.x.items()}  # noqa: C416 - another type
        if batch.y is not None:
            # pandas keeps text as objects.
            parts[None] = batch.y.astype(str) if batch.y.dtype.hasobject else batch.y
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
    y = columns[None].array() if None in columns else None
    return Content({name: each.array() for name, each in columns.items() if name}, y, columns=batch.columns)


def column_names(value: object) -> tuple[str, ...]:
    """Return the column names of ``x`` or of a pair ``(x, y)``, if ``x`` is a data frame; else nothing."""
    names = tuple(getattr(value[0] if isinstance(value, tuple) and value else value, "columns", ()))
    return names if all(isinstance(name, str) for name in names) else ()


def as_content(value: Any, config: DataConfig, targets: Targets, where: str) -> Content:
    """Return a function's result in the form of data read from a file."""
    x, y = value if isinstance(value, tuple) and len(value) == 2 else (value, None)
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
        labels = None if y is None else np.asarray(y)
    except ValueError as error:
        message = f"{where}: x or y is not an array ({error}); all examples must have the same shape"
        raise DataError(DataProblem.UNREADABLE, message) from error
    if several:
        arrays |= {} if labels is None else {config.y: labels}
        try:
            inputs, name = choose_arrays(where, list(arrays), config, targets)
        except ConfigError as error:
            raise DataError(DataProblem.UNREADABLE, str(error)) from error
        arrays, labels = {own: arrays[given] for own, given in inputs.items()}, None if name is None else arrays[name]
    return Content(arrays, labels, columns=columns)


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
