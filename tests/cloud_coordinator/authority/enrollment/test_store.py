"""The enrollment register and its file."""

from __future__ import annotations

import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from fleetfed.cloud_coordinator.authority.enrollment.store import Device, EnrollmentStore, IssuedCertificate
from fleetfed.shared.errors import StorageError

DEVICE = Device(
    id="d-1",
    public_key=b"p",
    tls_key=b"t",
    owner="ward-3",
    site="north",
    serial=7,
    admission=b"a",
    hardware=b"h",
    spent_rounds=0,
    enrolled=1,
)
CERTIFICATE = IssuedCertificate(
    serial=7, device="d-1", not_before=1, not_after=2, encoded=b"e", tls=b"t", tls_serial="f"
)


def test_records_survive_a_restart(tmp_path: Path) -> None:
    path = tmp_path / "enroll.sqlite"
    with closing(EnrollmentStore(path)) as store, store.transaction():
        store.add(DEVICE)
        store.add(CERTIFICATE)
    with closing(EnrollmentStore(path)) as store:
        assert store.devices() == [DEVICE]
        assert store.certificates("d-1") == store.certificates() == [CERTIFICATE]


def test_corrupt_database_error_names_the_file_and_remedy(tmp_path: Path) -> None:
    path = tmp_path / "enroll.sqlite"
    EnrollmentStore(path).close()
    path.write_bytes(path.read_bytes()[:4096].ljust(path.stat().st_size, b"A"))
    with pytest.raises(StorageError, match=r"(?s)enroll\.sqlite is corrupt: .*Restore only this file"):
        EnrollmentStore(path)


def test_database_with_newer_schema_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "enroll.sqlite"
    EnrollmentStore(path).close()
    with closing(sqlite3.connect(path)) as newer, newer:
        newer.execute("PRAGMA user_version = 99")
    with pytest.raises(StorageError, match=r"schema version 99.*Install the FleetFed version"):
        EnrollmentStore(path)


def journal_mode(path: Path) -> str:
    with closing(sqlite3.connect(path)) as connection:
        return str(connection.execute("PRAGMA journal_mode").fetchone()[0])


def open_in_wal_mode(path: Path) -> sqlite3.Connection:
    """Open a new registry as older releases do, and leave one fact in its write-ahead log."""
    EnrollmentStore(path).close()
    connection = sqlite3.connect(path, isolation_level=None)
    connection.execute("PRAGMA journal_mode = WAL")
    connection.execute("INSERT INTO fact VALUES ('old', x'01')")
    return connection


def test_new_registry_has_a_rollback_journal(tmp_path: Path) -> None:
    EnrollmentStore(tmp_path / "enroll.sqlite").close()
    assert journal_mode(tmp_path / "enroll.sqlite") == "delete"


def test_registry_that_crashed_in_wal_mode_is_converted_with_its_log(tmp_path: Path) -> None:
    with closing(open_in_wal_mode(tmp_path / "running" / "enroll.sqlite")):
        crashed = shutil.copytree(tmp_path / "running", tmp_path / "crashed")
    with closing(EnrollmentStore(crashed / "enroll.sqlite")) as store:
        assert store.fact("old") == b"\x01"
    assert journal_mode(crashed / "enroll.sqlite") == "delete"
    assert [path.name for path in crashed.iterdir()] == ["enroll.sqlite"]


def test_registry_that_an_older_process_has_open_is_usable_and_converted_later(tmp_path: Path) -> None:
    path = tmp_path / "enroll.sqlite"
    with closing(open_in_wal_mode(path)), closing(EnrollmentStore(path)) as store, store.transaction():
        store.add(DEVICE)
    with closing(EnrollmentStore(path)) as store:
        assert store.devices() == [DEVICE]
    assert journal_mode(path) == "delete"
