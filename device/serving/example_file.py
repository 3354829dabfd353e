"""Write to the file of an example store: open it, insert examples, and delete those beyond its limits."""

from __future__ import annotations

import errno
import sqlite3
import stat
import time
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

import numpy as np

from fleetfed.shared.data.fitting.box_stored import pack_boxes
from fleetfed.shared.data.formats import example_store
from fleetfed.shared.data.formats.retention import DatedRows
from fleetfed.shared.errors import ConfigError, StorageError
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.system.database import add_missing, transaction
from fleetfed.shared.system.files import DISK

Example = dict[str, Array]
"""The arrays of one example, by the names that they would have in an ``.npz``."""
_DATED_ROWS = DatedRows(table="examples", time="time", correction="time")
_MIN_CLOCK_WRITE_INTERVAL_SECONDS = 60.0
"""The time is saved at most this often unless it jumps, so that calls of `counts` do not wear out flash memory."""
NO_CLASS_MESSAGE = "because some examples have no class name, class index or one-hot vector as their label"


@contextmanager
def opened(
    directory: Path, *, limits: Mapping[str, float] | None = None, timeout: float | None = None
) -> Iterator[sqlite3.Connection]:
    """Open a store for one transaction. No connection is kept, so threads and forks are safe.

    Args:
        directory: The store's directory.
        limits: If given, the store is created or gets its missing tables, and saves these limits.
        timeout: The seconds to wait for a lock, if not the usual ones.

    Raises:
        StorageError: The store cannot be written.
    """
    file = directory / example_store.DATABASE_FILE_NAME
    create = limits is not None
    try:
        if create and not file.exists():
            directory.mkdir(mode=0o750, parents=True, exist_ok=True)
            DISK.sync(directory.parent)
        address = f"{file.as_uri()}?mode={'rwc' if create else 'rw'}"
        seconds = example_store.LOCK_TIMEOUT_SECONDS if timeout is None else timeout
        with closing(sqlite3.connect(address, uri=True, timeout=seconds, isolation_level=None)) as connection:
            # Deleting the journal is the commit, and only EXTRA makes that deletion durable.
            connection.executescript("PRAGMA synchronous = EXTRA; PRAGMA secure_delete = ON")
            with transaction(connection):
                (version,) = connection.execute("PRAGMA user_version").fetchone()
                if version not in (0, example_store.SCHEMA_VERSION):
                    expected = example_store.SCHEMA_VERSION
                    raise StorageError(f"{file}: expected version {expected}, found version {version}")
                if create or not version:
                    add_missing(connection, example_store.SCHEMA_SQL)
                if not version:
                    _set_permissions(file)
                    connection.execute("INSERT INTO retention (keep, keep_days, keep_per_class) VALUES (0, 0, 0)")
                    connection.execute(f"PRAGMA user_version = {example_store.SCHEMA_VERSION}")
                for name, value in (limits or {}).items():
                    connection.execute(f"UPDATE retention SET {name} = ?", (value,))  # noqa: S608 - constant names
                yield connection
    except (sqlite3.Error, OSError, ValueError) as error:
        remedy = "Check the directory's permissions and free space. If the store is corrupt, rename the directory"
        raise StorageError(f"{file}: the examples cannot be written: {error}. {remedy}") from error


def is_transient(error: StorageError) -> bool:
    """Return whether an error of `opened` is transient: the store is locked, or the disk is full."""
    cause = error.__cause__
    is_full = isinstance(cause, OSError) and cause.errno in (errno.ENOSPC, errno.EDQUOT)
    return is_full or getattr(cause, "sqlite_errorname", "").startswith(("SQLITE_BUSY", "SQLITE_FULL", "SQLITE_IOERR"))


def _set_permissions(file: Path) -> None:
    """Close a new store to other users. A set-group-ID directory shares it with its group, whatever the umask."""
    mode = file.stat().st_mode & 0o770
    if file.parent.stat().st_mode & stat.S_ISGID:
        mode |= stat.S_IRGRP
    file.chmod(mode)


def latest(connection: sqlite3.Connection, *, is_added: bool = False) -> Example | None:
    """Return the example that was inserted last, which shows the form of all; or the last that was not offered."""
    condition = "WHERE id NOT IN (SELECT example FROM labeled_offers)" if is_added else ""
    row = connection.execute(f"SELECT arrays FROM examples {condition} ORDER BY id DESC LIMIT 1").fetchone()  # noqa: S608
    return example_store.unpack(row[0]) if row else None


def insert(
    connection: sqlite3.Connection, directory: Path, examples: Sequence[Example], at: float | None = None
) -> int:
    """Insert examples of one form, and return the last one's id. ``at`` is their Unix time, if it is not now.

    Raises:
        ConfigError: The stored examples have another form.
    """
    stored = latest(connection) or examples[0]
    _check_form(examples[0], stored, directory)
    if is_offered(stored) and not is_offered(examples[0]):
        _check_form(examples[0], latest(connection, is_added=True) or examples[0], directory)
    now = time.time()
    expire(connection, now)
    rows = [(now if at is None else at, _class_of(example), example_store.pack(example)) for example in examples]
    connection.executemany("INSERT INTO examples (time, class, arrays) VALUES (?, ?, ?)", rows)
    (last_id,) = connection.execute("SELECT last_insert_rowid()").fetchone()
    enforce_limits(connection, {label for _, label, _ in rows})
    return int(last_id)


def _check_form(new: Example, stored: Example, directory: Path) -> None:
    if _has_boxes(stored) and not _has_boxes(new):
        raise ConfigError(
            f"{directory}: the stored examples have boxes, but the new one has none. Pass `boxes`, "
            "or `boxes=[]` for a picture without objects"
        )
    if all("y" in each and not each["y"].ndim and _class_of(each) is not None for each in (new, stored)):
        # A device reads names beside class indices.
        new = new | {"y": stored["y"]}
    has_offered = is_offered(new) or is_offered(stored)
    if describe(_as_read(new, has_offered)) != describe(_as_read(stored, has_offered)):
        raise ConfigError(
            f"{directory}: the stored examples have {describe(stored)}, but the new one has {describe(new)}. "
            "Convert it, or call forget() to start again"
        )


def _as_read(example: Example, has_offered: bool) -> Example:
    """Return the form in which a device joins examples."""
    arrays = {name: x for name, x in example.items() if name != example_store.OFFERED_ARRAY_NAME}
    if has_offered:
        arrays |= {name: x.squeeze().astype(np.float32) for name, x in inputs_of(arrays).items()}
    return arrays


def is_offered(example: Example) -> bool:
    """Return whether an example holds what an interpreter got, and not raw data."""
    return example_store.OFFERED_ARRAY_NAME in example


def inputs_of(example: Example) -> Example:
    """Return the arrays of an example that a model takes."""
    others = {*pack_boxes([]), "sample_weight", example_store.OFFERED_ARRAY_NAME}
    return {name: array for name, array in example.items() if not is_label(name) and name not in others}


def expire(connection: sqlite3.Connection, now: float) -> None:
    """Save the time, and delete expired examples. Call this before examples with the time ``now`` are inserted."""
    if keep_seconds := example_store.keep_seconds(connection):
        expire_rows(connection, _DATED_ROWS, keep_seconds, now)


def expire_rows(connection: sqlite3.Connection, rows: DatedRows, keep_seconds: float, now: float) -> None:
    """Like `expire`, for any dated table."""
    stored = rows.read_clock(connection, now)
    clock = stored.after(now)
    if clock.jumps != stored.jumps or clock.believed >= stored.believed + _MIN_CLOCK_WRITE_INTERVAL_SECONDS:
        rows.write_clock(connection, clock, now)
    rows.erase_expired(connection, clock, keep_seconds, now)


def enforce_limits(connection: sqlite3.Connection, classes: set[str | int | None]) -> None:
    """Delete the oldest examples beyond the limits of these classes and of the store."""
    keep, per_class = connection.execute("SELECT keep, keep_per_class FROM retention").fetchone()
    if per_class and None in classes:
        warnings.warn(f"keep_per_class does not limit the store, {NO_CLASS_MESSAGE}. Set `keep` instead", stacklevel=1)
    for label in classes - {None} if per_class else ():
        surplus = "SELECT id FROM examples WHERE class = ? ORDER BY id DESC LIMIT -1 OFFSET ?"
        connection.execute(f"DELETE FROM examples WHERE id IN ({surplus})", (label, per_class))  # noqa: S608
    if keep:
        surplus = "SELECT id FROM examples ORDER BY id LIMIT max(0, (SELECT count(*) FROM examples) - ?)"
        connection.execute(f"DELETE FROM examples WHERE id IN ({surplus})", (keep,))  # noqa: S608


def _has_boxes(example: Mapping[str, Array]) -> bool:
    return example.keys() >= pack_boxes([]).keys()


def is_label(name: str) -> bool:
    """Return whether an array of this name holds a target."""
    return name == "y" or name.startswith("y_")


def _class_of(example: Mapping[str, Array]) -> str | int | None:
    """Return the first label that is a name or an integer, or else the index of the first one-hot vector."""
    labels = [array for name, array in example.items() if is_label(name)]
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


def describe(arrays: Mapping[str, Array]) -> str:
    """Return the names, dtypes and shapes of arrays."""
    kinds = {name: "str" if array.dtype.kind == "U" else array.dtype.name for name, array in arrays.items()}
    return ", ".join(f"{name}: {kinds[name]} {arrays[name].shape}" for name in sorted(arrays))
