"""Examples from functions of the user's own: a sensor that is asked for them, and what is done with them once read.

A function gives a pair ``(x, y)``, or a dict with the arrays that an ``.npz`` would have; a sensor may also yield such
batches one after the other, and for a model that learns its own input ``x`` alone is enough.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

import numpy as np

from fleetfed.shared import progress
from fleetfed.shared.datafile import MIB, Content, choose_arrays, count, size_error
from fleetfed.shared.datasource import DataConfig
from fleetfed.shared.errors import ConfigError, DataError, DataProblem
from fleetfed.shared.plugins import load_function
from fleetfed.shared.targets import Targets

_MOST_EMPTY: Final = 1000
"""Batches without examples, one after the other, after which a sensor has no more."""


def read(config: DataConfig, targets: Targets) -> Content:
    """Ask the function of the settings for its examples.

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
            f"{config.function}: returned {type(value).__name__}, expected (x, y) or an iterable of such",
        )
    return _joined(list(_batches(iter(value), config, targets)), config.function)


def process(config: DataConfig, content: Content, targets: Targets) -> Content:
    """Let the processing function of the settings change what was read.

    Raises:
        DataError: it fails, or gives no examples.
        ConfigError: there is no such function.
    """
    x: Any = content.x if len(content.x) > 1 else next(iter(content.x.values()))
    value = _call(config.processing, x, content.y)
    return as_content(value, config, targets, config.processing)._replace(notes=content.notes)


def _batches(values: Iterator[Any], config: DataConfig, targets: Targets) -> Iterator[Content]:
    examples = size = empty = 0
    while True:
        try:
            item = next(values, None)
        except (Exception, SystemExit) as error:
            raise _failure(config.function, error) from error
        if item is None:
            return
        batch = as_content(item, config, targets, config.function)
        more = count(batch, config.function)
        empty = 0 if more else empty + 1
        if empty > _MOST_EMPTY:
            raise DataError(
                DataProblem.MISSING, f"{config.function}: gives nothing but empty batches; return when it has no more"
            )
        progress.advance()
        examples += more
        size += sum(part.nbytes for part in batch.x.values())
        # Checked while reading: a sensor's generator may well have no end.
        if size > config.max_mib * MIB or examples > config.max_examples:
            raise size_error(config.function, f"{examples} examples of {size} bytes, and more to come,")
        yield batch


def _joined(batches: list[Content], reference: str) -> Content:
    if not batches:
        raise DataError(DataProblem.UNREADABLE, f"{reference}: no batches")
    ys = [batch.y for batch in batches if batch.y is not None]
    try:
        x = {name: np.concatenate([batch.x[name] for batch in batches]) for name in batches[0].x}
        return Content(x, np.concatenate(ys) if len(ys) == len(batches) else None)
    except (ValueError, KeyError) as error:
        raise DataError(DataProblem.UNREADABLE, f"{reference}: batches of different shapes") from error


def as_content(value: Any, config: DataConfig, targets: Targets, where: str) -> Content:
    """Return a function's result in the form of data read from a file."""
    x, y = value if isinstance(value, tuple) and len(value) == 2 else (value, None)
    several = isinstance(x, Mapping)
    if isinstance(x, tuple) or not (several or y is not None or (isinstance(x, np.ndarray) and not targets.needed)):
        raise DataError(DataProblem.UNREADABLE, f"{where}: expected a pair (x, y), got {type(value).__name__}")
    try:
        arrays = {str(name): np.asarray(part) for name, part in (x.items() if several else [(config.x, x)])}
        labels = None if y is None else np.asarray(y)
    except ValueError as error:
        message = f"{where}: x or y is no array ({error}); give all examples the same shape"
        raise DataError(DataProblem.UNREADABLE, message) from error
    if several:
        arrays |= {} if labels is None else {config.y: labels}
        try:
            inputs, name = choose_arrays(where, list(arrays), config, targets)
        except ConfigError as error:
            raise DataError(DataProblem.UNREADABLE, str(error)) from error
        arrays, labels = {own: arrays[given] for own, given in inputs.items()}, None if name is None else arrays[name]
    return Content(arrays, labels)


def _call(reference: str, *arguments: Any) -> Any:
    function = load_function(reference)
    try:
        return function(*arguments)
    # The function is the user's own and may raise anything; the message must reach the person who configured it.
    # SystemExit, too: in a thread it would end all training without a word.
    except (Exception, SystemExit) as error:
        raise _failure(reference, error) from error


def _failure(reference: str, error: BaseException) -> DataError:
    return DataError(DataProblem.UNREADABLE, f"{reference} failed: {type(error).__name__}: {error}")
