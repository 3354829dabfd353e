"""The example store: an SQLite database that an application writes while a device reads it.

The database has a rollback journal and not a write-ahead log. So a reader needs no write access, and no log retains a
deleted example. A reader blocks writers, so it reads a few examples in each transaction.
"""

from __future__ import annotations

import itertools
import math
import os
import sqlite3
import time
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgpack
import numpy as np

from fleetfed.shared.data.examples import Examples
from fleetfed.shared.data.formats.retention import CLOCK_SCHEMA_SQL
from fleetfed.shared.data.intake import Intake
from fleetfed.shared.data.splitting.fingerprints import Fingerprints, of_records
from fleetfed.shared.errors import ConfigError, DataError, DataProblem
from fleetfed.shared.model.arrays import Array

DATABASE_FILE_NAME: Final = "examples.db"
SCHEMA_VERSION: Final = 1
"""Do not increment this for additions to `SCHEMA_SQL`, because applications and devices are upgraded separately."""
SCHEMA_SQL: Final = f"""
CREATE TABLE examples (id INTEGER PRIMARY KEY AUTOINCREMENT, time REAL NOT NULL, class, arrays BLOB NOT NULL);
CREATE INDEX by_time ON examples (time);
CREATE INDEX by_class ON examples (class);
CREATE TABLE retention (
    keep INTEGER NOT NULL, keep_days REAL NOT NULL, keep_per_class INTEGER NOT NULL,
    sample_size INTEGER NOT NULL DEFAULT 100, sample_days REAL NOT NULL DEFAULT 30, sample_mib REAL NOT NULL DEFAULT 128
);
CREATE TABLE offers (
    id INTEGER PRIMARY KEY AUTOINCREMENT, key TEXT NOT NULL UNIQUE, time REAL NOT NULL, rank REAL NOT NULL,
    arrays BLOB NOT NULL, preview BLOB NOT NULL
);
CREATE TABLE labeled_offers (example INTEGER PRIMARY KEY, key TEXT NOT NULL UNIQUE, preview BLOB NOT NULL);
{CLOCK_SCHEMA_SQL}{CLOCK_SCHEMA_SQL.replace("TABLE clock", "TABLE offers_clock")}"""
"""``offers`` is the sample of an application's inputs. A device reads only ``examples``, to which a label adds one."""
OFFERED_ARRAY_NAME: Final = "is_offered"
"""An example with this array holds the tensors that an interpreter got, and not raw data."""
LOCK_TIMEOUT_SECONDS: Final = 30.0
"""The longest wait for another process's transaction."""
_DAY_SECONDS: Final = 86_400
_READ_BATCH_BYTES: Final = 1 << 20
_MAX_EXAMPLE_ID_GAP: Final = 100_000
"""After this many consecutive ids without an intact example, the reader expects no more."""


class _Example(NamedTuple):
    """A stored example. Its ``record`` is its id and the time at which it was added."""

    arrays: dict[str, Array]
    record: tuple[int, float]

    def form(self) -> dict[str, object]:
        return {name: (array.shape, array.dtype.char) for name, array in self.arrays.items()}


def is_store(path: Path) -> bool:
    """Return whether a path is the directory of an example store."""
    # Unlike the method of `Path`, this does not raise if access to the directory is denied.
    return os.path.isfile(path / DATABASE_FILE_NAME)


def pack(example: Mapping[str, Array]) -> bytes:
    """Encode the named arrays of one example, with their dtypes and shapes."""
    parts = {name: (array.dtype.str, array.shape, array.tobytes()) for name, array in example.items()}
    packed: bytes = msgpack.packb(parts)
    return packed


def unpack(packed: bytes) -> dict[str, Array]:
    """Decode what `pack` returned; raise `ValueError` if it is corrupt."""
    try:
        parts = msgpack.unpackb(packed).items()
        return {name: np.frombuffer(data, dtype).reshape(shape) for name, (dtype, shape, data) in parts}
    # NumPy parses some dtypes as Python expressions.
    except (TypeError, AttributeError, SyntaxError) as error:
        raise ValueError(str(error)) from error


def keep_seconds(connection: sqlite3.Connection) -> float:
    """Return the age at which examples expire; 0 for never."""
    (days,) = connection.execute("SELECT keep_days FROM retention").fetchone()
    return float(days * _DAY_SECONDS)


def oldest_kept(connection: sqlite3.Connection) -> float:
    """Return the unix time of the oldest usable examples. Nothing is erased here, so a wrong clock does no harm."""
    seconds = keep_seconds(connection)
    return time.time() - seconds if seconds else -math.inf


def batches(directory: Path, intake: Intake) -> Iterator[Examples]:
    """Yield the examples that have not expired, oldest first. All their arrays are among the ``inputs``.

    Raises:
        DataError: The store is empty, corrupt or not readable.
    """
    with _connect_for_reading(directory) as connection:
        # Examples that are added meanwhile are left for the next load, so that this load terminates.
        oldest = oldest_kept(connection)
        [(end,)] = connection.execute("SELECT max(id) FROM examples WHERE +time >= ?", (oldest,)).fetchall()
        query = "SELECT id, time, arrays FROM examples WHERE id > ? AND id <= ? AND +time >= ? ORDER BY id LIMIT ?"
        last_id = 0
        last_intact_id = 0
        batch_size = 1
        corrupt_error = ConfigError(f"{directory}: an example is corrupt. If many are, rename the directory")
        while last_id < min(end or 0, last_intact_id + _MAX_EXAMPLE_ID_GAP):
            try:
                rows = connection.execute(query, (last_id, end, oldest, batch_size)).fetchall()
            except sqlite3.DatabaseError as error:
                if getattr(error, "sqlite_errorname", "") != "SQLITE_CORRUPT":
                    raise
                # Advance one id at a time to find the end of a corrupt page.
                if batch_size == 1:
                    last_id += 1
                    intake.skip(corrupt_error)
                batch_size = 1
                continue
            if not rows:
                # A corrupt id can end a query early, so step past it.
                last_id += 1
            examples = []
            for example_id, added_at, packed in rows:
                last_id = max(example_id, last_id + 1)
                try:
                    examples.append(_Example(unpack(packed), (example_id, added_at)))
                    last_intact_id = last_id
                    batch_size = min(batch_size + 1, 1 + _READ_BATCH_BYTES // len(packed))
                except ValueError:
                    intake.skip(corrupt_error)
            for _, same_form in itertools.groupby(examples, _Example.form):
                yield _stack(list(same_form))
    if not last_id:
        remedy = "Label offered inputs with `fleetfed-device label`, or call Examples.add()"
        raise DataError(DataProblem.MISSING, f"{directory} has no examples. {remedy}")


def _stack(examples: list[_Example]) -> Examples:
    arrays = {}
    for name in examples[0].arrays:
        arrays[name] = np.stack([example.arrays[name] for example in examples])
    return Examples(arrays, None, origins=of_records(example.record for example in examples))


def has_offered(directory: Path) -> bool:
    """Return whether any example is an offered input; raise as `batches`."""
    with _connect_for_reading(directory) as connection, suppress(sqlite3.DatabaseError):
        # An older application's store has no such table.
        query = "SELECT 1 FROM labeled_offers JOIN examples ON id = example WHERE instr(arrays, ?) LIMIT 1"
        return bool(connection.execute(query, (msgpack.packb(OFFERED_ARRAY_NAME),)).fetchall())
    return False


def stamp(directory: Path) -> tuple[Any, ...]:
    """Return a value that changes when examples are added, are deleted or expire; raise as `batches`."""
    return tuple(_select(directory, "count(*), max(id), max(time)"))


def fingerprints(directory: Path) -> Fingerprints:
    """Return a number that identifies each example, without reading its arrays; raise as `batches`."""
    return _select(directory, "id, time")


def _select(directory: Path, columns: str) -> Fingerprints:
    """Return a checksum of each row of a query about the examples that have not expired."""
    with _connect_for_reading(directory) as connection:

        def run(hint: str) -> Fingerprints:
            query = f"SELECT {columns} FROM examples {hint} WHERE time >= ?"  # noqa: S608 - constants
            return of_records(connection.execute(query, (oldest_kept(connection),)))

        try:
            return run("")
        except sqlite3.DatabaseError:
            # The examples may be intact if only the index is corrupt.
            return run("NOT INDEXED")


@contextmanager
def _connect_for_reading(directory: Path) -> Iterator[sqlite3.Connection]:
    # `mode=rw` lets a reader roll back an interrupted transaction. Without write access, SQLite falls back to
    # read-only.
    address = f"{(directory / DATABASE_FILE_NAME).absolute().as_uri()}?mode=rw"
    try:
        with closing(
            sqlite3.connect(address, uri=True, timeout=LOCK_TIMEOUT_SECONDS, isolation_level=None)
        ) as connection:
            (version,) = connection.execute("PRAGMA user_version").fetchone()
            if version != SCHEMA_VERSION:
                message = f"{directory}: expected an example store of version {SCHEMA_VERSION}, found version {version}"
                raise DataError(DataProblem.UNREADABLE, f"{message}. Use the same FleetFed in the application")
            yield connection
    except (sqlite3.Error, ValueError, KeyError, TypeError) as error:
        problem = DataProblem.UNREADABLE
        remedy = "If the store is corrupt, rename the directory"
        match getattr(error, "sqlite_errorname", ""):
            case "SQLITE_CANTOPEN":
                problem = DataProblem.MISSING
                remedy = f"Give this user read access to {DATABASE_FILE_NAME}"
            case "SQLITE_READONLY_ROLLBACK":
                remedy = "The application was interrupted while it wrote. Start it again, which repairs the store"
        raise DataError(problem, f"{directory}: the examples cannot be read: {error}. {remedy}") from error
