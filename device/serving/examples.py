"""Collect training examples in an application; no identity or configuration is needed.

A device trains on them if ``data.path`` is the store's directory.
"""

from __future__ import annotations

import math
import sqlite3
import stat
import time
import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from datetime import date, datetime
from numbers import Real
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import ArrayLike

from fleetfed.shared.data.fitting.box_stored import Boxes, pack_boxes
from fleetfed.shared.data.formats import example_store
from fleetfed.shared.data.formats.retention import DatedRows
from fleetfed.shared.errors import ConfigError, StorageError
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.system.database import add_missing, transaction
from fleetfed.shared.system.files import DISK

Arrays = ArrayLike | Mapping[str, ArrayLike]
_DATED_ROWS = DatedRows(table="examples", time="time", correction="time")
_MIN_CLOCK_WRITE_INTERVAL_SECONDS = 60.0
"""The time is saved at most this often unless it jumps, so that calls of `counts` do not wear out flash memory."""
_NO_CLASS_MESSAGE = "because some examples have no class name, class index or one-hot vector as their label"


class Examples:
    """A durable store of this device's training examples, which the device reads while the application adds more.

    Any number of threads and processes may use a store. Each call is one transaction, which is on disk when the call
    returns. A crash or a power cut loses only the call that it interrupts.

    The limits are saved in the store. None keeps the saved limit, and 0 removes it. A new store has no limits.

    Args:
        directory: The store's directory, which is created if it is missing. Only its owner and group can read it.
        keep: The maximum number of examples. The oldest ones are deleted first.
        keep_days: The number of days after which an example expires. The device stops using it at once. It is deleted
            when the store is next opened or changed. After a pause or a jump of the clock, deletion waits for an hour.
        keep_per_class: The maximum number of examples of each class, so that frequent classes do not displace rare
            ones. A class is a name, an index or a one-hot vector. Other labels cause a warning.

    Raises:
        ConfigError: A limit is negative, or is not a number.
        StorageError: The store cannot be written, or is corrupt. All methods raise this.

    Examples:
        >>> import numpy as np
        >>> from fleetfed.device import Examples
        >>> examples = Examples("examples", keep=5000, keep_days=30)
        >>> examples.add(np.zeros((128, 3), np.float32), label="fall")
        >>> examples.counts()
        {'fall': 1}
    """

    def __init__(
        self,
        directory: str | Path,
        *,
        keep: int | None = None,
        keep_days: float | None = None,
        keep_per_class: int | None = None,
    ) -> None:
        self._directory = Path(directory).absolute()
        arguments = {"keep": keep, "keep_days": keep_days, "keep_per_class": keep_per_class}
        limits = {name: value for name, value in arguments.items() if value is not None}
        for name, value in limits.items():
            if not isinstance(value, Real) or not 0 <= float(value) < math.inf or (name != "keep_days" and value % 1):
                raise ConfigError(f"{name} = {value!r} is not a valid limit. Pass a positive number, or 0 for no limit")
        with self._transaction(create=True) as connection:
            for name, value in limits.items():
                connection.execute(f"UPDATE retention SET {name} = ?", (float(value),))  # noqa: S608 - constant names
            _expire(connection, time.time())
            classes = connection.execute("SELECT DISTINCT class FROM examples").fetchall()
            _enforce_limits(connection, {label for (label,) in classes})

    def add(
        self, x: Arrays, label: Arrays | None = None, *, boxes: Boxes | None = None, weight: float | None = None
    ) -> None:
        """Store one example.

        Every example must have the same arrays and shapes as those in the store. 8-bit and 16-bit integer arrays keep
        their dtype. Other numbers are stored as float32.

        Args:
            x: The input, in the model's input shape without a batch axis, and of any numeric dtype. For a model with
                several inputs, pass a mapping keyed by input name.
            label: A class name, a class index or a numeric array in the shape of one target. For a model with several
                outputs, pass a mapping keyed by output name. Omit it for an autoencoder.
            boxes: For an object detector, in place of ``label``: ``(class, center_x, center_y, width, height)`` for
                each object, as fractions of the picture. A class is a name or an index. ``[]`` marks a false alarm.
                A float array of shape (k, 5) also works.
            weight: The example's sample weight. Pass it for all examples or for none.

        Raises:
            ConfigError: A value is not finite, the weight or a class index is negative, a box is invalid, or the
                example differs in form from the stored ones.
        """
        examples = [_to_stored_example(_name_arrays(x, label, weight))]
        self._insert(examples if boxes is None else _with_boxes(examples, [boxes]))

    def extend(
        self,
        x: Arrays,
        labels: Arrays | None = None,
        *,
        boxes: Iterable[Boxes] | None = None,
        weights: ArrayLike | None = None,
    ) -> None:
        """Store a batch of examples, or none of them if one is invalid. This is much faster than `add` for each.

        Args:
            x, labels, boxes, weights: The same as for `add`, with a leading axis of length n, which may be 0.
                So ``x`` is numeric with shape (n, ...), and ``weights`` are floats of shape (n,).

        Raises:
            ConfigError: The lengths differ, or `add` would reject an example.
        """
        arrays = _name_arrays(x, labels, weights)
        if len({array.shape[:1] for array in arrays.values()}) > 1 or not all(array.ndim for array in arrays.values()):
            raise ConfigError(f"extend() needs one entry per example in each array, but got {_describe(arrays)}")
        rows = zip(*arrays.values(), strict=True)
        if examples := [_to_stored_example(dict(zip(arrays, map(np.asarray, row), strict=True))) for row in rows]:
            self._insert(examples if boxes is None else _with_boxes(examples, list(boxes)))

    def forget(self, *, before: date | None = None, since: date | None = None, label: str | int | None = None) -> int:
        """Delete the examples that match all given conditions, or all examples, and overwrite them in the file.

        What the fleet's model has already learned from them stays in the model.

        Args:
            before: Only examples that were added before this ``datetime``. A ``date`` means its start in local time.
            since: Only examples that were added at this time or later.
            label: Only examples of this class, which is a name or an index.

        Returns:
            The number of deleted examples.

        Raises:
            ConfigError: An argument has the wrong type, or ``label`` is given and an example has no class.
        """
        times = _to_timestamp("since", since, -math.inf), _to_timestamp("before", before, math.inf)
        if not isinstance(label, str | Real | np.bool_ | None):
            raise ConfigError(f"label: expected a class name or index, got {label!r:.60}. Call forget() for each class")
        class_value = label if label is None or isinstance(label, str) else float(label)
        with self._transaction() as connection:
            _expire(connection, time.time())
            classless = "SELECT 1 FROM examples WHERE time >= ? AND time < ? AND class IS NULL"
            if label is not None and connection.execute(classless, times).fetchone():
                raise ConfigError(f"forget(label={label!r}) deleted nothing, {_NO_CLASS_MESSAGE}. Omit `label`")
            statement = "DELETE FROM examples WHERE time >= ? AND time < ? AND (? OR class = ?)"
            return connection.execute(statement, (*times, label is None, class_value)).rowcount

    def counts(self) -> dict[str | int | None, int]:
        """Return the number of examples of each class. The key None counts those whose label is not a class."""
        with self._transaction() as connection:
            _expire(connection, time.time())
            return dict(connection.execute("SELECT class, count(*) FROM examples GROUP BY class"))

    def __len__(self) -> int:
        return sum(self.counts().values())

    def _insert(self, examples: Sequence[dict[str, Array]]) -> None:
        now = time.time()
        rows = [(now, _class_of(example), example_store.pack(example)) for example in examples]
        with self._transaction() as connection:
            latest = connection.execute("SELECT arrays FROM examples ORDER BY id DESC LIMIT 1").fetchone()
            # The examples of one call come from the same arrays, so they have the same form.
            actual = _describe(examples[0])
            stored = example_store.unpack(latest[0]) if latest else examples[0]
            if _has_boxes(stored) and not _has_boxes(examples[0]):
                raise ConfigError(
                    f"{self._directory}: the stored examples have boxes, but the new one has none. Pass `boxes`, "
                    "or `boxes=[]` for a picture without objects"
                )
            expected = _describe(stored)
            if actual != expected:
                raise ConfigError(
                    f"{self._directory}: the stored examples have {expected}, but the new one has {actual}. "
                    "Convert it, "
                    "or call forget() to start again"
                )
            _expire(connection, now)
            connection.executemany("INSERT INTO examples (time, class, arrays) VALUES (?, ?, ?)", rows)
            _enforce_limits(connection, {label for _, label, _ in rows})

    def _set_permissions(self, file: Path) -> None:
        """Close a new store to other users. A set-group-ID directory shares it with its group, whatever the umask."""
        mode = file.stat().st_mode & 0o770
        if self._directory.stat().st_mode & stat.S_ISGID:
            mode |= stat.S_IRGRP
        file.chmod(mode)

    @contextmanager
    def _transaction(self, *, create: bool = False) -> Iterator[sqlite3.Connection]:
        """Open the store for one transaction. No connection is kept, so threads and forks are safe."""
        file = self._directory / example_store.DATABASE_FILE_NAME
        try:
            if create and not file.exists():
                self._directory.mkdir(mode=0o750, parents=True, exist_ok=True)
                DISK.sync(self._directory.parent)
            address = f"{file.as_uri()}?mode={'rwc' if create else 'rw'}"
            opened = sqlite3.connect(
                address, uri=True, timeout=example_store.LOCK_TIMEOUT_SECONDS, isolation_level=None
            )
            with closing(opened) as connection:
                # Deleting the journal is the commit, and only EXTRA makes that deletion durable.
                connection.executescript("PRAGMA synchronous = EXTRA; PRAGMA secure_delete = ON")
                with transaction(connection):
                    (version,) = connection.execute("PRAGMA user_version").fetchone()
                    if version not in (0, example_store.SCHEMA_VERSION):
                        raise StorageError(
                            f"{file}: expected version {example_store.SCHEMA_VERSION}, found version {version}"
                        )
                    if create or not version:
                        add_missing(connection, example_store.SCHEMA_SQL)
                    if not version:
                        self._set_permissions(file)
                        connection.execute("INSERT INTO retention (keep, keep_days, keep_per_class) VALUES (0, 0, 0)")
                        connection.execute(f"PRAGMA user_version = {example_store.SCHEMA_VERSION}")
                    yield connection
        except (sqlite3.Error, OSError, ValueError) as error:
            remedy = "Check the directory's permissions and free space. If the store is corrupt, rename the directory"
            raise StorageError(f"{file}: the examples cannot be written: {error}. {remedy}") from error


def _expire(connection: sqlite3.Connection, now: float) -> None:
    """Save the time, and delete expired examples. Call this before examples with the time ``now`` are inserted."""
    keep_seconds = example_store.keep_seconds(connection)
    if not keep_seconds:
        return
    stored = _DATED_ROWS.read_clock(connection, now)
    clock = stored.after(now)
    if clock.jumps != stored.jumps or clock.believed >= stored.believed + _MIN_CLOCK_WRITE_INTERVAL_SECONDS:
        _DATED_ROWS.write_clock(connection, clock, now)
    _DATED_ROWS.erase_expired(connection, clock, keep_seconds, now)


def _enforce_limits(connection: sqlite3.Connection, classes: set[str | int | None]) -> None:
    """Delete the oldest examples beyond the limits of these classes and of the store."""
    keep, per_class = connection.execute("SELECT keep, keep_per_class FROM retention").fetchone()
    if per_class and None in classes:
        warnings.warn(f"keep_per_class does not limit the store, {_NO_CLASS_MESSAGE}. Set `keep` instead", stacklevel=1)
    for label in classes - {None} if per_class else ():
        surplus = "SELECT id FROM examples WHERE class = ? ORDER BY id DESC LIMIT -1 OFFSET ?"
        connection.execute(f"DELETE FROM examples WHERE id IN ({surplus})", (label, per_class))  # noqa: S608
    if keep:
        surplus = "SELECT id FROM examples ORDER BY id LIMIT max(0, (SELECT count(*) FROM examples) - ?)"
        connection.execute(f"DELETE FROM examples WHERE id IN ({surplus})", (keep,))  # noqa: S608


def _to_timestamp(name: str, moment: object, default: float) -> float:
    if moment is None:
        return default
    if not isinstance(moment, date):
        raise ConfigError(f"{name}: expected a datetime or a date, got {moment!r:.60}. Convert it to a datetime")
    return (moment if isinstance(moment, datetime) else datetime.combine(moment, datetime.min.time())).timestamp()


def _name_arrays(x: Arrays, label: Arrays | None, weight: ArrayLike | None) -> dict[str, Array]:
    """Return the arrays by the names that they would have in an ``.npz``."""
    inputs = x if isinstance(x, Mapping) else {"x": x}
    labels = {f"y_{name}": target for name, target in label.items()} if isinstance(label, Mapping) else {"y": label}
    others: dict[str, Any] = {**labels, "sample_weight": weight}
    try:
        arrays = {name: np.asarray(values) for name, values in {**inputs, **others}.items() if values is not None}
    except ValueError as error:
        raise ConfigError(f"the example is not an array of numbers: {error}") from error
    for name in inputs or ("x",):
        if name not in arrays or arrays[name].dtype.kind not in "biuf":
            raise ConfigError(f"the input {name!r} is not an array of numbers")
    return arrays


def _to_stored_example(arrays: dict[str, Array]) -> dict[str, Array]:
    """Return one example's arrays in the dtypes in which they are stored."""
    stored = {}
    for name, array in arrays.items():
        if name == "sample_weight" and (array.dtype.kind not in "biuf" or (array < 0).any()):
            raise ConfigError(
                f"weight: expected 0 or more, got {array.tolist()!r:.60}. Correct it, or skip the example"
            )
        if _is_label(name) and array.dtype.kind == "i" and array.size == 1 and array.item() < 0:
            remedy = "Skip this example. If the label is a regression target, pass it as a float"
            raise ConfigError(f"{name}: expected a class index of 0 or more, got {array.item()}. {remedy}")
        if array.dtype.kind == "U" and not array.ndim and str(array).strip():
            stored[name] = array
        elif array.dtype.kind not in "biuf" or not array.size:
            problem = f"{name}: expected numbers or one class name, got {array.tolist()!r:.60}"
            raise ConfigError(f"{problem}. For an object detector, pass `boxes`" if name == "y" else problem)
        else:
            compact = array.ndim and array.dtype.kind != "f" and array.dtype.itemsize <= 2
            with np.errstate(over="ignore"):
                stored[name] = array if compact else array.astype(np.float32)
            if not np.isfinite(stored[name]).all():
                raise ConfigError(f"{name} contains NaN, infinity or a number that is too large. Skip this example")
    return stored


def _has_boxes(example: Mapping[str, Array]) -> bool:
    return example.keys() >= pack_boxes([]).keys()


def _with_boxes(examples: list[dict[str, Array]], boxes: list[Boxes]) -> list[dict[str, Array]]:
    if any(map(_is_label, examples[0])):
        raise ConfigError("an example has both a label and boxes. Omit the label, since each box has its class")
    if len(boxes) != len(examples):
        raise ConfigError(f"boxes: expected {len(examples)} lists, got {len(boxes)}. Pass one for each picture")
    return [example | pack_boxes(example_boxes) for example, example_boxes in zip(examples, boxes, strict=True)]


def _is_label(name: str) -> bool:
    return name == "y" or name.startswith("y_")


def _class_of(example: Mapping[str, Array]) -> str | int | None:
    """Return the first label that is a name or an integer, or else the index of the first one-hot vector."""
    labels = [array for name, array in example.items() if _is_label(name)]
    for array in sorted(labels, key=lambda label: (label.size > 1, label.ndim)):
        if array.size == 1:
            value = array.item()
            if isinstance(value, str):
                return value
            if value % 1 == 0 and 0 <= value < 2**24:
                return int(value)
        elif array.ndim == 1 and np.count_nonzero(array) == 1 == array.max():
            return int(array.argmax())
    return None


def _describe(arrays: Mapping[str, Array]) -> str:
    kinds = {name: "str" if array.dtype.kind == "U" else array.dtype.name for name, array in arrays.items()}
    return ", ".join(f"{name}: {kinds[name]} {arrays[name].shape}" for name in sorted(arrays))
