"""Collect a reader's batches, and keep the newest examples of each class that fit in memory."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

import numpy as np

from fleetfed.shared.data.class_shares import Shares, classes_of
from fleetfed.shared.data.examples import Examples
from fleetfed.shared.data.fitting.targets import Targets
from fleetfed.shared.data.intake import Intake
from fleetfed.shared.errors import ConfigError, DataError, DataProblem
from fleetfed.shared.model.arrays import Array, move_to_front

Batches = Examples | Iterable[Examples]
"""What a reader returns: batches that are not empty, oldest first, or all its examples at once."""

_Key = tuple[str, str]
"""An array's field in `Examples`, and the name of an input."""
_OPTIONAL_FIELDS: Final = ("labels", "w", "origins", "places")
_MAX_SURPLUS_FRACTION: Final = 1 / 16
"""Dropping old examples moves all others, so it waits until this many are too many."""


def collect(batches: Batches, intake: Intake, targets: Targets) -> Examples:
    """Return the examples that stay, oldest first. Batches with an unusual shape are skipped.

    Raises:
        DataError: there are no examples, too many are unusable, or the arrays differ in length.
    """
    if isinstance(batches, Examples):
        return _newest(batches, intake, targets)
    windows: dict[object, _Window] = {}
    largest = None
    for batch in batches:
        window = windows.setdefault(_form_of(batch), _Window(batch.columns, targets))
        window.append(batch, intake)
        if largest is None or window.appended_count > largest.appended_count:
            largest = window
        count = window.appended_count + largest.appended_count
        if window is not largest and intake.surplus(count, largest.example_bytes):
            window.keep(0)
    if largest is None:
        intake.check_unusable(0)
        raise DataError(DataProblem.MISSING, f"{intake.where}: there are no examples to train on")
    shape_error = ConfigError(
        f"{intake.where} has batches with different shapes; all examples must have the same shape, so pad or crop them"
    )
    intake.skip(shape_error, sum(window.appended_count for window in windows.values()) - largest.appended_count)
    largest.keep(largest.retained_count - intake.surplus(largest.retained_count, largest.example_bytes))
    intake.owns_arrays = True
    # Excuse boxes with an unknown class name. They come only from the example store, where an application may record a
    # class before the model has it.
    excused = targets.unknown_class_count if targets.objects else 0
    intake.check_unusable(largest.appended_count, final=intake.is_full, excused=excused)
    return largest.examples()


def _newest(examples: Examples, intake: Intake, targets: Targets) -> Examples:
    count = examples.count(intake.where)
    surplus = intake.surplus(count, examples.nbytes // max(count, 1))
    if not surplus:
        return examples
    rows = Shares().choose(classes_of(examples.labels, targets), count, count - surplus)
    return examples.take(slice(surplus, None) if rows[0] == surplus else rows)


def _parts(batch: Examples) -> dict[_Key, Array]:
    parts = {("inputs", name): part for name, part in batch.inputs.items()}
    return parts | {(field, ""): part for field in _OPTIONAL_FIELDS if (part := getattr(batch, field)) is not None}


def _form_of(batch: Examples) -> frozenset[object]:
    """Return a value that is equal for batches that can be concatenated."""
    return frozenset(
        (key, part.shape[1:], key[0] == "labels" or part.dtype.kind in "biuf") for key, part in _parts(batch).items()
    )


class _Window:
    """The examples of one shape that fit in memory. The buffers change in place, so nothing is in memory twice.

    Attributes:
        appended_count, retained_count: the number of examples that were appended, and that are still stored.
        example_bytes: the `Examples.nbytes` of one example.
    """

    def __init__(self, columns: tuple[str, ...], targets: Targets) -> None:
        self._columns = columns
        self._targets = targets
        self._shares = Shares()
        self._parts: dict[_Key, tuple[bytearray, np.dtype[Any], tuple[int, ...]]] = {}
        self.appended_count = self.retained_count = self.example_bytes = 0

    def append(self, batch: Examples, intake: Intake) -> None:
        for key, part in _parts(batch).items():
            data, stored_dtype, shape = self._parts.get(key) or (bytearray(), part.dtype, part.shape[1:])
            try:
                dtype = np.promote_types(stored_dtype, part.dtype)
            except TypeError as error:
                raise DataError(DataProblem.UNREADABLE, f"{intake.where} has batches with different shapes") from error
            if dtype != stored_dtype:
                data = bytearray(np.frombuffer(data, stored_dtype).astype(dtype).data)
            data += part.astype(dtype, copy=False).tobytes()
            self._parts[key] = data, dtype, shape
        self.appended_count += len(batch)
        self.retained_count += len(batch)
        self.example_bytes = self.examples().nbytes // self.retained_count
        surplus = intake.surplus(self.retained_count, self.example_bytes)
        if surplus > _MAX_SURPLUS_FRACTION * self.retained_count:
            self.keep(self.retained_count - surplus)

    def keep(self, count: int) -> None:
        """Drop all but this many examples: the newest of each class."""
        if count == self.retained_count:
            return
        rows = self._shares.choose(classes_of(self.examples().labels, self._targets), self.retained_count, count)
        for data, _, _ in self._parts.values():
            row_bytes = len(data) // self.retained_count
            move_to_front(rows, np.frombuffer(data, np.uint8).reshape(-1, row_bytes))
            del data[count * row_bytes :]
        self.retained_count = count

    def examples(self) -> Examples:
        """Return views of the buffers, which cannot change their size while a view exists."""
        arrays = {
            key: np.frombuffer(data, dtype).reshape(-1, *shape) for key, (data, dtype, shape) in self._parts.items()
        }
        inputs = {name: part for (field, name), part in arrays.items() if field == "inputs"}
        return Examples(inputs, columns=self._columns, **{field: arrays.get((field, "")) for field in _OPTIONAL_FIELDS})
