from __future__ import annotations

import errno
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from fleetfed.shared.errors import ConfigError, CorruptStateError, StorageError
from fleetfed.shared.system.fatal import database_error, single_error


def full_database(path: Path) -> StorageError:
    """What a store raises when SQLite finds no room."""
    database = sqlite3.connect(path / "small.db")
    database.execute("PRAGMA max_page_count = 1")
    try:
        database.execute("CREATE TABLE one (value)")
    except sqlite3.OperationalError as error:
        wrapped = StorageError(f"database: {error}")
        wrapped.__cause__ = error
        return wrapped
    finally:
        database.close()
    raise AssertionError("one page was enough")


@pytest.mark.parametrize(
    ("number", "remedy"),
    [(errno.ENOSPC, "disk is full; free some space"), (errno.EROFS, "read-only"), (errno.EIO, "replace the disk")],
)
def test_disk_error_is_reported_with_directory_and_remedy(tmp_path: Path, number: int, remedy: str) -> None:
    with pytest.raises(StorageError, match=remedy) as caught, single_error(tmp_path):
        raise ExceptionGroup("program", [ExceptionGroup("part", [RuntimeError("first"), OSError(number, "second")])])
    assert str(caught.value).startswith(f"{tmp_path}: ")


def test_sqlite_full_error_is_reported_as_a_full_disk(tmp_path: Path) -> None:
    with pytest.raises(StorageError, match="disk is full; free some space") as caught, single_error(tmp_path):
        raise full_database(tmp_path)
    assert str(caught.value).startswith(f"{tmp_path}: ")


def test_single_error_prefers_fleetfed_errors_over_other_exceptions(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="wrong port"), single_error(tmp_path):
        raise ExceptionGroup("program", [ValueError("odd"), ConfigError("wrong port")])
    with pytest.raises(ConnectionResetError), single_error(tmp_path):
        raise ConnectionResetError(errno.ECONNRESET, "by peer")


def test_corrupt_database_header_is_not_reported_as_a_permission_error(tmp_path: Path) -> None:
    path = tmp_path / "state.db"
    with closing(sqlite3.connect(path)) as database:
        database.execute("CREATE TABLE a (b)")
    path.write_bytes(path.read_bytes()[:18] + b"\x83" + path.read_bytes()[19:])
    with (
        closing(sqlite3.connect(path)) as database,
        pytest.raises(sqlite3.OperationalError, match="readonly") as caught,
    ):
        database.execute("CREATE TABLE c (d)")
    with pytest.raises(CorruptStateError, match=r"state\.db is corrupt"), single_error(tmp_path):
        raise database_error(caught.value, path) from caught.value
