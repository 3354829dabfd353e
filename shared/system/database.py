"""Open an SQLite file with an integrity check and a schema version, and write to it in transactions."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Final

from fleetfed.shared.errors import CorruptStateError
from fleetfed.shared.system.fatal import database_error

_STORAGE_CLASSES: Final = {
    "BLOB": "'blob'",
    **dict.fromkeys(("TEXT", "VARCHAR"), "'text'"),
    **dict.fromkeys(("INTEGER", "BIGINT", "REAL", "FLOAT"), "'integer', 'real'"),
}
"""The valid results of ``typeof`` for each declared column type, as an SQL list."""


class WrongSchemaError(CorruptStateError):
    """Raised if a database has a different schema version than this release of FleetFed uses."""

    def __init__(self, path: Path, *, actual: int, expected: int) -> None:
        super().__init__(f"found schema {actual}, expected schema {expected}", path)
        self.actual = actual


def open_database(
    path: Path,
    *,
    schema: str,
    version: int,
    pragmas: Sequence[str] = (),
    timeout: float = 5.0,
    write_ahead_log: bool = True,
    prepare: Callable[[sqlite3.Connection], object] = lambda _: None,
) -> sqlite3.Connection:
    """Open or create a database that only its owner can read.

    The connection starts no transaction implicitly, and may be used by one thread at a time. Commits are on disk when
    they return, unless ``pragmas`` lowers ``synchronous``.

    Args:
        path: The database file.
        schema: The script that creates the tables. Missing parts are added, as in `add_missing`.
        version: The version of that schema. Adding tables or columns does not change it, so that older releases can
            still use the file.
        pragmas: Further settings, such as ``"secure_delete = ON"``.
        timeout: Seconds to wait for another process that is writing.
        write_ahead_log: Whether to use WAL mode. Otherwise, the file has a rollback journal.
        prepare: Called last with the connection, for further checks. Its errors are also raised as `StorageError`.

    Raises:
        StorageError: The file cannot be used. This is a `CorruptStateError` if its content is invalid.
    """
    with ExitStack() as cleanup:
        try:
            _create_private(path)
            connection = sqlite3.connect(path, timeout=timeout, isolation_level=None, check_same_thread=False)
            cleanup.callback(connection.close)
            # Deleting a rollback journal is what commits a transaction, and only EXTRA syncs that deletion.
            for pragma in (f"synchronous = {'FULL' if write_ahead_log else 'EXTRA'}", *pragmas):
                connection.execute(f"PRAGMA {pragma}")
            # WAL mode comes last, because it fixes the page size of a new file.
            if write_ahead_log:
                connection.execute("PRAGMA journal_mode = WAL")
            else:
                _leave_wal_mode(connection)
            check_integrity(connection, path)
            with transaction(connection):
                (stored_version,) = connection.execute("PRAGMA user_version").fetchone()
                if stored_version not in (0, version):
                    raise WrongSchemaError(path, actual=stored_version, expected=version)
                add_missing(connection, schema)
                # This is written every time, so that a file that cannot be written fails now and not during a round.
                connection.execute(f"PRAGMA user_version = {version}")
            prepare(connection)
        except (sqlite3.Error, OSError, TypeError, ValueError) as error:
            raise database_error(error, path) from error
        cleanup.pop_all()
    return connection


def _leave_wal_mode(connection: sqlite3.Connection) -> None:
    """Convert a file in WAL mode. While another connection has it open, the file stays usable as it is."""
    try:
        connection.execute("PRAGMA journal_mode = DELETE")
    except sqlite3.OperationalError as error:
        if error.sqlite_errorcode != sqlite3.SQLITE_BUSY:
            raise


def check_integrity(connection: sqlite3.Connection, path: Path) -> None:
    """Check a database's structure and the type of every value.

    Raises:
        StorageError: The file cannot be read. This is a `CorruptStateError` if a check fails.
    """
    with storage_errors(path):
        (result,) = connection.execute("PRAGMA integrity_check(1)").fetchone()
        if result != "ok":
            raise CorruptStateError(f"the database failed its integrity check: {result}", path)
        # One flipped bit turns a blob into a string. SQLite's check finds that only in STRICT tables.
        for (table,) in connection.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall():
            query = f'SELECT 1 FROM "{table}" WHERE {wrong_type_condition(connection, table)} LIMIT 1'  # noqa: S608
            if connection.execute(query).fetchall():
                raise CorruptStateError(f"table {table} has a value that does not match its column's type", path)


def wrong_type_condition(connection: sqlite3.Connection, table: str) -> str:
    """Return an SQL condition for the rows with a value that does not match its column's type."""
    conditions = []
    for column, declared in connection.execute("SELECT name, type FROM pragma_table_info(?)", (table,)):
        without_length = declared.partition("(")[0]
        valid = _STORAGE_CLASSES.get(without_length)
        if valid:
            conditions.append(f"""typeof("{column}") NOT IN ('null', {valid})""")
    return " OR ".join(conditions) or "0"


def add_missing(connection: sqlite3.Connection, schema: str) -> None:
    """Create the tables, columns and indexes of a schema that a database lacks, in the surrounding transaction.

    Extra ones, which a newer release may have added, are kept. An added column gets its type, ``NOT NULL`` and its
    default, but no other constraint.

    Raises:
        sqlite3.Error: The database cannot be written, or an added column is ``NOT NULL`` and has no default.
    """
    existing = {name for (name,) in connection.execute("SELECT name FROM sqlite_master")}
    with closing(sqlite3.connect(":memory:")) as reference:
        reference.executescript(schema)
        # Skip SQLite's internal objects. Rowid order handles a table before its indexes, which may need a new column.
        query = "SELECT name, sql FROM sqlite_master WHERE name NOT GLOB 'sqlite_*' ORDER BY rowid"
        for name, statement in reference.execute(query).fetchall():
            if name not in existing:
                connection.execute(statement)
            present = _columns(connection, name)
            for column, definition in _columns(reference, name).items():
                if column not in present:
                    connection.execute(f'ALTER TABLE "{name}" ADD COLUMN "{column}" {definition}')


def _columns(connection: sqlite3.Connection, table: str) -> dict[str, str]:
    """Return the definitions of a table's columns by name."""
    rows = connection.execute('SELECT name, type, "notnull", dflt_value FROM pragma_table_info(?)', (table,))
    return {
        name: f"{kind} {'NOT NULL' if is_required else ''} DEFAULT ({default or 'NULL'})"
        for name, kind, is_required, default in rows
    }


def _create_private(path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    # An existing file is not opened here: closing it would drop the locks of this process's other connections.
    with suppress(FileExistsError):
        path.touch(0o600, exist_ok=False)
    for suffix in ("", "-wal", "-shm"):
        with suppress(FileNotFoundError):
            path.with_name(path.name + suffix).chmod(0o600)


@contextmanager
def transaction(connection: sqlite3.Connection) -> Iterator[None]:
    """Commit all changes of the block, or none of them."""
    connection.execute("BEGIN IMMEDIATE")
    try:
        yield
        connection.execute("COMMIT")
    except BaseException:
        if connection.in_transaction:
            connection.execute("ROLLBACK")
        raise


@contextmanager
def storage_errors(path: Path) -> Iterator[None]:
    """Turn an SQLite error in the block into a `StorageError` that names the file."""
    try:
        yield
    except sqlite3.Error as error:
        raise database_error(error, path) from error
