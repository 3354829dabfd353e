"""Load examples through custom functions: sensor sources and preprocessing.

A function returns ``(x, y)``, ``(x, y, sample_weight)``, or a dict with the arrays that an ``.npz`` would have. As in
Keras, ``x`` may be a dict or list by input, and ``y`` and ``sample_weight`` may be dicts or lists by output. For an
autoencoder, ``x`` alone is enough. A sensor may also yield a sequence of such batches. A dataset or loader of PyTorch,
TensorFlow or Keras is read as a sequence of batches.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator, Mapping, Sized
from dataclasses import replace
from functools import partial
from typing import Any, Final

import numpy as np

from fleetfed.shared.data.collect import Batches
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.examples import Examples
from fleetfed.shared.data.fitting.targets import Targets
from fleetfed.shared.data.formats.named_arrays import convert_each
from fleetfed.shared.data.formats.python import keras_data, torch_data
from fleetfed.shared.data.formats.python.values import as_examples, first_length
from fleetfed.shared.data.intake import MIB, Intake
from fleetfed.shared.errors import DataError, DataProblem
from fleetfed.shared.system.plugins import load_function

_MAX_CONSECUTIVE_EMPTY_BATCHES: Final = 1000
"""After this many consecutive empty batches, a sensor is assumed to have no more examples."""
_MAX_YIELD_TO_MEMORY_LIMIT_RATIO: Final = 100
"""A function that yields more than this multiple of the memory limit is assumed to never return."""


def read(intake: Intake, targets: Targets) -> Batches:
    """Call the configured data function, and return its examples.

    Raises:
        DataError: the function fails, returns no examples, or never ends.
        ConfigError: there is no such function.
    """
    config = intake.config
    value = torch_data.from_tensor(_call(config.function))
    if is_dataset(value):
        return read_dataset(value, intake, targets)
    if isinstance(value, tuple) and _is_ragged(value):
        value = _single_examples(value)
    if isinstance(value, tuple | Mapping | np.ndarray):
        return as_examples(value, config, targets, config.function)
    if not isinstance(value, Iterable):
        raise DataError(
            DataProblem.UNREADABLE,
            f"{config.function} returned {type(value).__name__}, expected (x, y) or an iterable of (x, y) pairs",
        )
    return _batches(iter(value), intake, targets)


def is_dataset(value: object) -> bool:
    """Return whether a value is a dataset or loader of PyTorch, TensorFlow or Keras, without importing them."""
    return torch_data.is_dataset(value) or keras_data.is_dataset(value)


def read_dataset(source: Any, intake: Intake, targets: Targets) -> Iterator[Examples]:
    """Yield the batches of a dataset or loader. Raises like `read`."""
    if keras_data.is_dataset(source):
        yield from _batches(keras_data.batches(source, intake.where), intake, targets)
        return
    with torch_data.batches(source, intake.config.seed) as batches:
        yield from _batches(batches, intake, targets)


def _is_ragged(parts: tuple[Any, ...]) -> bool:
    """Return whether these are lists of examples and labels, in which the examples differ in length."""
    if not parts or not isinstance(parts[0], list):
        return False
    if not all(isinstance(part, list | np.ndarray) for part in parts):
        return False
    lengths = {len(example) if isinstance(example, Sized) else None for example in parts[0]}
    return len(lengths) > 1


def _single_examples(parts: tuple[Any, ...]) -> Iterator[tuple[Any, ...]]:
    """Yield each example as a batch, so that one with a different length can be skipped."""
    for example in zip(*parts, strict=True):
        yield tuple([part] for part in example)


def _batches(values: Iterator[Any], intake: Intake, targets: Targets) -> Iterator[Examples]:
    """Yield the usable batches. Raise `DataError` if a data function seems endless."""
    config = intake.config
    convert = partial(as_examples, config=config, targets=targets, where=intake.where)
    total_bytes = empty_streak = 0
    for batch in convert_each(_wrap_errors(values, intake.where), convert, intake):
        empty_streak = 0 if batch else empty_streak + 1
        if batch:
            total_bytes += batch.nbytes
            yield batch
        is_too_long = total_bytes > _MAX_YIELD_TO_MEMORY_LIMIT_RATIO * config.max_mib * MIB
        if config.function and (is_too_long or empty_streak > _MAX_CONSECUTIVE_EMPTY_BATCHES):
            if not total_bytes:
                intake.check_unusable(0)
            problem = f"more than {_MAX_YIELD_TO_MEMORY_LIMIT_RATIO} times data.max_mib"
            if empty_streak:
                problem = "only empty batches"
            message = f"{intake.where} yields {problem}; it must return when it has no more data"
            raise DataError(DataProblem.MISSING, message)


def process(config: DataConfig, examples: Examples, targets: Targets) -> Examples:
    """Apply the configured preprocessing function to the loaded data.

    Raises:
        DataError: the function fails, or returns no examples.
        ConfigError: there is no such function.
    """
    arguments: list[Any] = [examples.inputs if len(examples.inputs) > 1 else examples.x, examples.labels]
    if examples.w is not None:
        arguments.append(examples.w)
    processed = as_examples(_call(config.processing, *arguments), config, targets, config.processing)
    # If the function adds or removes examples, it is not known where the results were cut.
    keeps_examples = examples.places is not None and len(examples.places) == first_length(processed.inputs.values())
    return replace(processed, columns=examples.columns, places=examples.places if keeps_examples else None)


def _wrap_errors(values: Iterator[Any], reference: str) -> Iterator[Any]:
    try:
        yield from itertools.takewhile(lambda item: item is not None, values)
    except DataError:
        raise
    except (Exception, SystemExit) as error:
        raise _failure(reference, error) from error


def _call(reference: str, *arguments: Any) -> Any:
    function = load_function(reference)
    try:
        return function(*arguments)
    # The user's function may raise anything, and the message must reach the person who configured it.
    except (Exception, SystemExit) as error:
        raise _failure(reference, error) from error


def _failure(reference: str, error: BaseException) -> DataError | MemoryError:
    if isinstance(error, MemoryError):
        return MemoryError(f"{reference} ran out of memory")
    return DataError(DataProblem.UNREADABLE, f"{reference} failed: {type(error).__name__}: {error}")
