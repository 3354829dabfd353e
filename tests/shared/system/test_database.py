"""Covers how SQLite files are created, checked and written."""

import sqlite3
import stat
from contextlib import closing
from pathlib import Path

import pytest

from fleetfed.shared.errors import CorruptStateError
from fleetfed.shared.system.database import WrongSchemaError, open_database, storage_errors, transaction

SCHEMA = "CREATE TABLE item (name TEXT PRIMARY KEY);"


def test_new_database_has_mode_600_and_the_configured_pragmas(tmp_path: Path) -> None:
    path = tmp_path / "state" / "items.db"
    with closing(open_database(path, schema=SCHEMA, version=3, pragmas=["page_size = 8192"])) as database:
        expected = {"page_size": 8192, "journal_mode": "wal", "synchronous": 2, "user_version": 3}
        assert {name: database.execute(f"PRAGMA {name}").fetchone()[0] for name in expected} == expected
        assert {stat.S_IMODE(file.stat().st_mode) for file in path.parent.iterdir()} == {0o600}


def test_failed_transaction_is_rolled_back(tmp_path: Path) -> None:
    path = tmp_path / "items.db"
    with closing(open_database(path, schema=SCHEMA, version=1)) as database:
        with transaction(database):
            database.execute("INSERT INTO item VALUES ('a')")
        with pytest.raises(sqlite3.IntegrityError), transaction(database):
            database.executemany("INSERT INTO item VALUES (?)", ["b", "a"])
    with closing(open_database(path, schema=SCHEMA, version=1)) as database:
        assert database.execute("SELECT name FROM item").fetchall() == [("a",)]


def test_another_schema_version_is_rejected(tmp_path: Path) -> None:
    open_database(tmp_path / "items.db", schema=SCHEMA, version=2).close()
    with pytest.raises(WrongSchemaError, match="found schema 2, expected schema 1"):
        open_database(tmp_path / "items.db", schema=SCHEMA, version=1)


@pytest.mark.parametrize(
    ("declared", "valid", "corrupt"),
    [("BLOB", b"a", "a"), ("BLOB", b"", 0), ("VARCHAR(8)", "a", b"a"), ("BIGINT", 1, "a"), ("REAL", 0.5, b"a")],
)
def test_value_of_another_type_than_its_column_is_corruption(
    tmp_path: Path, declared: str, valid: object, corrupt: object
) -> None:
    path, schema = tmp_path / "items.db", f'CREATE TABLE item (name TEXT, "commit" {declared}, untyped);'
    with closing(open_database(path, schema=schema, version=1)) as database:
        database.execute("INSERT INTO item VALUES (NULL, ?, ?)", (valid, corrupt))
    with closing(open_database(path, schema=schema, version=1)) as database:
        database.execute("INSERT INTO item VALUES ('b', ?, NULL)", (corrupt,))
    with pytest.raises(CorruptStateError, match=r"items\.db is corrupt: table item"):
        open_database(path, schema=schema, version=1)


def test_database_corruption_errors_include_the_file_name(tmp_path: Path) -> None:
    path = tmp_path / "items.db"
    with pytest.raises(CorruptStateError, match=r"items\.db is corrupt: no such table"):
        open_database(path, schema=SCHEMA, version=1, prepare=lambda database: database.execute("SELECT * FROM gone"))
    with (
        closing(open_database(path, schema=SCHEMA, version=1)) as database,
        pytest.raises(CorruptStateError, match=r"items\.db is corrupt: no such table"),
        storage_errors(path),
    ):
        database.execute("SELECT * FROM gone")


def test_invalid_write_version_in_database_header_is_detected_on_open(tmp_path: Path) -> None:
    path = tmp_path / "items.db"
    open_database(path, schema=SCHEMA, version=1).close()
    content = bytearray(path.read_bytes())
    content[18] = 3  # the "write version" of SQLite's file format
    path.write_bytes(content)
    with pytest.raises(CorruptStateError, match="header is invalid"):
        open_database(path, schema=SCHEMA, version=1)


def test_missing_columns_tables_and_indexes_are_added_and_unknown_ones_stay(tmp_path: Path) -> None:
    path, older = tmp_path / "items.db", "CREATE TABLE item (id INTEGER PRIMARY KEY AUTOINCREMENT) STRICT;"
    newer = """
    CREATE TABLE item (id INTEGER PRIMARY KEY AUTOINCREMENT, note TEXT, owner TEXT NOT NULL DEFAULT 'a;b') STRICT;
    CREATE INDEX by_owner ON item (owner);
    CREATE TABLE added (name TEXT UNIQUE);
    """
    for schema in (older, newer, older):
        with closing(open_database(path, schema=schema, version=1)) as database:
            database.execute("INSERT INTO item (id) VALUES (NULL)")
    with closing(open_database(path, schema=newer, version=1)) as database:
        rows = database.execute("SELECT id, note, owner FROM item INDEXED BY by_owner").fetchall()
        assert rows == [(number, None, "a;b") for number in (1, 2, 3)]
        assert database.execute("SELECT name FROM added").fetchall() == []
