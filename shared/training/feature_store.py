"""Keep the outputs of a frozen base in an SQLite file, and delete them with their examples.

An entry's *origin* is the fingerprint of the stored example or the media file that it comes from. So `sweep` finds the
entries of deleted examples without loading any. An entry without an origin may depend on every example of the source.

A lost entry only costs time. So the file is written without fsync, and any error deletes the file.
"""

from __future__ import annotations

import logging
import os
import shutil
import sqlite3
import zlib
from collections.abc import Collection, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Final

import numpy as np

from fleetfed.shared.data import sources
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.formats.cache import DISK_RESERVE_BYTES
from fleetfed.shared.data.formats.example_store import LOCK_TIMEOUT_SECONDS
from fleetfed.shared.system.database import transaction

_log = logging.getLogger(__name__)

Value = bytes | memoryview

_SCHEMA_SQL: Final = (
    "CREATE TABLE IF NOT EXISTS features (key BLOB PRIMARY KEY, origin INTEGER, value BLOB NOT NULL)",
    "CREATE TABLE IF NOT EXISTS source (base BLOB NOT NULL, stamp TEXT NOT NULL, examples BLOB NOT NULL)",
)


class FeatureStore:
    """The features of one base and one source. No method raises an error, and several processes may use the file.

    Args:
        file: the database. Only its owner can read it.
        config: the source. Its ``max_mib`` limits the file too.
    """

    def __init__(self, file: Path, config: DataConfig) -> None:
        self._file = file
        self._config = config

    def base(self) -> bytes | None:
        """Return the hash of the base whose features are stored; None if there are none."""
        base = None
        with self._delete_on_error(), self._open() as connection:
            base = _source(connection)[0]
        return base  # noqa: RET504 - an error skips the assignment

    def claim(self, base: bytes, keys: Collection[bytes], stamp: object) -> bool:
        """Keep only the entries of this base that have one of these keys; return whether the file can be used.

        Args:
            base: the hash of the base.
            keys: the cache key of each example.
            stamp: `sources.stamp` from before the examples were read; None if each example has an origin.
        """
        # An error deletes the file, so the second attempt starts with a new file.
        for _ in range(2):
            with self._delete_on_error():
                with suppress(FileExistsError):
                    self._file.touch(0o600, exist_ok=False)
                with self._open() as connection:
                    stored_base, stored_stamp, _ = _source(connection)
                    rows = connection.execute("SELECT key FROM features").fetchall()
                    unused = rows
                    if stored_base == base:
                        unused = [row for row in rows if row[0] not in keys]
                    connection.executemany("DELETE FROM features WHERE key = ?", unused)
                    if stored_base != base or stored_stamp != repr(stamp):
                        self._record_source(connection, base, stamp)
                return True
        return False

    def _record_source(self, connection: sqlite3.Connection, base: bytes, stamp: object) -> None:
        examples = b""
        if stamp:
            examples = self._examples()
            # If the source has changed since it was read, its examples at that time are unknown.
            if stamp != sources.stamp(self._config):
                examples = b""
        connection.execute("DELETE FROM source")
        connection.execute("INSERT INTO source (base, stamp, examples) VALUES (?, ?, ?)", (base, repr(stamp), examples))

    def get(self, keys: Iterable[bytes]) -> dict[bytes, Value]:
        """Return the values that are stored and intact."""
        values: dict[bytes, Value] = {}
        with self._delete_on_error(), self._open() as connection:
            for key in keys:
                for (value,) in connection.execute("SELECT value FROM features WHERE key = ?", (key,)).fetchall():
                    content = memoryview(value)[4:]
                    if value[:4] != _checksum(key, content):
                        raise ValueError("an entry has a wrong checksum")
                    values[key] = content
        return values

    def free_bytes(self) -> int:
        """Return how many bytes still fit. Eviction would not help, since every epoch reads all entries once."""
        try:
            spare_bytes = shutil.disk_usage(self._file).free - DISK_RESERVE_BYTES
            return min(spare_bytes, (self._config.max_mib << 20) - self._file.stat().st_size)
        except OSError:
            return 0

    def put(self, entries: Iterable[tuple[bytes, int | None, Value]]) -> None:
        """Store entries, each of which is a key, an origin and a value."""
        with self._delete_on_error(), self._open() as connection:
            rows = ((key, origin, _checksum(key, value) + value) for key, origin, value in entries)
            connection.executemany("INSERT OR REPLACE INTO features (key, origin, value) VALUES (?, ?, ?)", rows)

    def sweep(self, *, check: bool) -> None:
        """Securely delete the entries of examples that the source no longer has.

        Args:
            check: whether to run an integrity check. After a power cut, the file may hold entries that no query finds.
        """
        with self._delete_on_error(), self._open() as connection:
            if check and connection.execute("PRAGMA integrity_check(1)").fetchall() != [("ok",)]:
                raise ValueError("its integrity check failed")
            current = np.frombuffer(self._examples(), np.uint32)
            _, _, recorded = _source(connection)
            previous = np.frombuffer(recorded, np.uint32)
            live_origins: set[int | None] = set(current.tolist())
            if len(previous) and np.isin(previous, current).all():
                # No example was deleted, so the entries without an origin may stay.
                live_origins.add(None)
            rows = connection.execute("SELECT rowid, origin FROM features").fetchall()
            stale_rows = [(row,) for row, origin in rows if origin not in live_origins]
            connection.executemany("DELETE FROM features WHERE rowid = ?", stale_rows)

    def delete(self) -> None:
        """Delete the file, or log why the features remain on disk."""
        for suffix in ("", "-journal"):
            try:
                self._file.with_name(self._file.name + suffix).unlink(missing_ok=True)
            except OSError as error:
                _log.warning("cannot delete the cache %s: %s. Delete it manually", error.filename, error.strerror)

    def _examples(self) -> bytes:
        """Return the fingerprints of the source's examples; none if it cannot be read."""
        if self._config.path is None:
            return b""
        try:
            return sources.read_fingerprints(self._config, self._config.path).tobytes()
        except ValueError:
            return b""

    @contextmanager
    def _open(self) -> Iterator[sqlite3.Connection]:
        """Open the file for one transaction. It has no write-ahead log, which would retain deleted entries."""
        address = f"{self._file.absolute().as_uri()}?mode=rw"
        with closing(
            sqlite3.connect(address, uri=True, timeout=LOCK_TIMEOUT_SECONDS, isolation_level=None)
        ) as connection:
            connection.executescript("PRAGMA synchronous = OFF; PRAGMA secure_delete = ON")
            if not self._file.stat().st_size:
                connection.executescript(";".join(("PRAGMA auto_vacuum = FULL", *_SCHEMA_SQL)))
            with transaction(connection):
                yield connection

    @contextmanager
    def _delete_on_error(self) -> Iterator[None]:
        try:
            yield
        except (sqlite3.Error, OSError, ValueError, TypeError) as error:
            if os.path.exists(self._file):
                _log.warning("cannot use the cache %s: %s. The frozen base will run again", self._file, error)
                self.delete()


def _source(connection: sqlite3.Connection) -> tuple[bytes | None, str, bytes]:
    return connection.execute("SELECT base, stamp, examples FROM source").fetchone() or (None, "", b"")


def _checksum(key: bytes, value: Value) -> bytes:
    return zlib.crc32(value, zlib.crc32(key)).to_bytes(4)
