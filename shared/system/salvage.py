"""Read an SQLite file that is corrupt or cannot be written, and rebuild a corrupt one from its readable rows."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, Final

from fleetfed.shared.errors import CorruptStateError
from fleetfed.shared.system.database import transaction, wrong_type_condition
from fleetfed.shared.system.fatal import database_error
from fleetfed.shared.system.files import DISK

_MAX_ROWID: Final = 1 << 40
_UNREADABLE_ROWIDS_BEFORE_SKIPPING: Final = 1000
"""After this many unreadable row IDs, the search takes growing steps. Otherwise a corrupt last page would make it try
every ID up to `_MAX_ROWID`."""


def open_read_only(path: Path) -> sqlite3.Connection:
    """Open a database without any write or lock. No other connection may write it meanwhile.

    Raises:
        sqlite3.Error, OSError: The file cannot be opened.
    """
    log = Path(f"{path}-wal")
    options = "mode=ro&vfs=unix-none" if log.exists() and log.stat().st_size else "mode=ro&immutable=1"
    uri = f"{path.absolute().as_uri()}?{options}"
    with ExitStack() as cleanup:
        connection = sqlite3.connect(uri, uri=True, isolation_level=None, check_same_thread=False)
        cleanup.callback(connection.close)
        # In this mode, reading the write-ahead log needs no -shm file.
        connection.execute("PRAGMA locking_mode = EXCLUSIVE")
        cleanup.pop_all()
    return connection


def copy_readable_rows(path: Path, target: sqlite3.Connection, tables: Iterable[str]) -> None:
    """Copy the valid rows of some tables to a database that has the same tables.

    Raises:
        sqlite3.Error, OSError: Reading or writing has failed for another reason than corruption.
    """
    with closing(open_read_only(path)) as source, transaction(target):
        # SQLite otherwise rejects a truncated file as a whole.
        source.execute("PRAGMA writable_schema = ON")
        for table in tables:
            (width,) = target.execute("SELECT count(*) FROM pragma_table_info(?)", (table,)).fetchone()
            select = f"SELECT * FROM {table} WHERE rowid = ?"  # noqa: S608 - names from the schema
            insert = f"INSERT OR IGNORE INTO {table} VALUES ({', '.join('?' * width)})"  # noqa: S608
            rowids = {*_find_rowids(source, path, table, step=1), *_find_rowids(source, path, table, step=-1)}
            for rowid in sorted(rowids):
                for row in _try_query(source, path, select, rowid) or []:
                    # A column's name may be corrupt, and another release may have more or fewer columns. So copy by
                    # position, and pad or truncate the row.
                    target.execute(insert, (row + (None,) * width)[:width])
            target.execute(f"DELETE FROM {table} WHERE {wrong_type_condition(target, table)}")  # noqa: S608


def _find_rowids(source: sqlite3.Connection, path: Path, table: str, *, step: int) -> Iterator[int]:
    """Yield row IDs from one end of a table. Each gets its own query, because a scan ends at the first corrupt page."""
    condition = "rowid >= ? ORDER BY rowid" if step > 0 else "rowid <= ? ORDER BY rowid DESC"
    query = f"SELECT rowid FROM {table} WHERE {condition} LIMIT 1"  # noqa: S608
    position = last_readable = 0 if step > 0 else _MAX_ROWID
    while 0 <= position <= _MAX_ROWID:
        rows = _try_query(source, path, query, position)
        if rows == []:
            return
        # A corrupt page can also return an ID that is out of order.
        if rows is not None and step * rows[0][0] >= step * position:
            position = last_readable = rows[0][0]
            yield position
        position += step * (1 + abs(position - last_readable) // _UNREADABLE_ROWIDS_BEFORE_SKIPPING)


def _try_query(source: sqlite3.Connection, path: Path, query: str, rowid: int) -> list[Any] | None:
    """Return a query's rows, or None if they are corrupt."""
    try:
        return source.execute(query, (rowid,)).fetchall()
    except (sqlite3.Error, UnicodeDecodeError) as error:
        if not isinstance(database_error(error, path), CorruptStateError):
            raise
        return None


def rebuild(path: Path, schema: str, final_statement: str) -> None:
    """Replace a closed database by its readable rows. After a power cut, `finish_rebuild` must run before it is opened.

    Args:
        path: The database file.
        schema: The script that creates its tables.
        final_statement: Makes the copied rows consistent with each other.

    Raises:
        sqlite3.Error, OSError: As `copy_readable_rows`. The original file then keeps all its rows.
    """
    partial = Path(f"{path}-partial")
    try:
        partial.touch(0o600)
        with closing(sqlite3.connect(partial, isolation_level=None)) as target:
            target.executescript(f"PRAGMA journal_mode = MEMORY; PRAGMA secure_delete = ON; {schema}")
            tables = [name for (name,) in target.execute("SELECT name FROM sqlite_master WHERE type = 'table'")]
            copy_readable_rows(path, target, tables)
            target.execute(final_statement)
        partial.replace(f"{path}-rebuilt")
    finally:
        finish_rebuild(path)


def finish_rebuild(path: Path) -> None:
    """Use a complete copy from `rebuild`, and delete an incomplete one. Raise `OSError` if that fails."""
    Path(f"{path}-partial").unlink(missing_ok=True)
    rebuilt = Path(f"{path}-rebuilt")
    if rebuilt.exists():
        # Sync after each step. The copy must be durable before the old write-ahead log is deleted, or the log's rows
        # could be lost. The log must be gone before the rename, or it would corrupt the new file.
        DISK.sync(path.parent)
        for suffix in ("-wal", "-shm"):
            Path(f"{path}{suffix}").unlink(missing_ok=True)
        DISK.sync(path.parent)
        rebuilt.replace(path)
        DISK.sync(path.parent)
