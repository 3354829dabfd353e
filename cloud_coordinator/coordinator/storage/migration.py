"""Create, check and migrate the database's schema. Alembic's scripts are in ``migrations/versions``.

Schemas are numbered, and Alembic's revision is that number. A database also names the oldest schema whose software can
still use it. After a migration that only adds, an older standby can thus take over, and an upgrade can be rolled back.
Every change happens in one transaction, which the caller commits.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

import sqlalchemy as sa

from fleetfed.cloud_coordinator.coordinator.storage import statements, tables
from fleetfed.shared.errors import CorruptStateError, StorageError
from fleetfed.shared.system.files import DISK
from fleetfed.shared.version import VERSION

SCRIPTS: Final = Path(__file__).with_name("migrations")
REVISION: Final = sa.Table(
    "fleetfed_alembic_version", sa.MetaData(), sa.Column("version_num", sa.String(32), primary_key=True)
)
"""Alembic's table. Its default name would collide with that of MLflow in a shared database."""
_FIRST: Final = 3
"""The schema of the first release."""
_COMPATIBLE: Final = "schema"
"""Name of the stored document with `tables.COMPATIBLE_SCHEMA`."""
COPIED: Final = 50
"""Rows that are copied at once; one can have megabytes."""


def read_schema(connection: sa.Connection) -> int | None:
    """Return a database's schema, or None if it has no tables yet.

    Raises:
        StorageError: This version can neither use nor migrate the database.
    """
    names = sa.inspect(connection).get_table_names()
    if tables.documents.name not in names and REVISION.name not in names:
        return None
    needed = connection.scalar(statements.DOCUMENT, {"key": _COMPATIBLE})
    found = connection.scalar(sa.select(REVISION)) if REVISION.name in names else needed
    try:
        schema = int(found or "")
        compatible = int(needed or "")
    except ValueError:
        raise CorruptStateError("the number of its schema is missing or invalid") from None
    if schema < _FIRST or compatible > tables.SCHEMA:
        raise StorageError(
            f"the database has schema {max(schema, compatible)}, but FleetFed {VERSION} uses schema {tables.SCHEMA}. "
            "Run the version that wrote it, or see docs/how-to/upgrade.md"
        )
    return schema


def begin(connection: sa.Connection) -> None:
    """Begin a transaction that includes reads and changes of the schema, which Python's SQLite driver leaves out."""
    if connection.dialect.name == "sqlite":
        connection.exec_driver_sql("BEGIN")


def create(connection: sa.Connection) -> None:
    """Create the current schema in an empty database. This avoids the slow import of Alembic."""
    begin(connection)
    tables.metadata.create_all(connection)
    REVISION.create(connection)
    connection.execute(sa.insert(REVISION).values(version_num=str(tables.SCHEMA)))
    connection.execute(sa.insert(tables.documents).values(name=_COMPATIBLE, value=b"%d" % tables.COMPATIBLE_SCHEMA))


def migrate(connection: sa.Connection) -> None:
    """Migrate a database to the current schema."""
    begin(connection)
    connection.execute(statements.UPDATE_DOCUMENT, {"key": _COMPATIBLE, "value": b"%d" % tables.COMPATIBLE_SCHEMA})
    run_scripts(connection, tables.SCHEMA)


def run_scripts(connection: sa.Connection, schema: int) -> None:
    """Run Alembic's scripts up to ``schema``, in a transaction that has begun."""
    from alembic import command, config

    settings = config.Config(attributes={"connection": connection, "version_table": REVISION.name})
    settings.set_main_option("script_location", str(SCRIPTS).replace("%", "%%"))
    command.upgrade(settings, str(schema))


def copy_unmigrated(source: sa.Connection, file: Path, schema: int) -> None:
    """Copy a database with an older schema to an SQLite file, without the open round's secret and partial sums.

    The copy keeps that schema, so that the older version can read it. Only a complete copy replaces ``file``.
    """
    partial = file.with_name(f"{file.name}.new")
    partial.unlink(missing_ok=True)
    partial.touch(0o600)
    with sa.create_engine(sa.URL.create("sqlite", database=str(partial)), poolclass=sa.NullPool).begin() as target:
        begin(target)
        run_scripts(target, schema)
        old = sa.MetaData()
        old.reflect(target, only=lambda name, _: name not in (REVISION.name, tables.seals.name))
        for table in old.sorted_tables:
            # A script may have added rows, which the source has too.
            target.execute(sa.delete(table))
            query = sa.select(*(each for each in table.c if each.name not in ("reveal_words", "reveal_blob")))
            for batch in source.execute(query.execution_options(yield_per=COPIED)).mappings().partitions():
                target.execute(sa.insert(table), [dict(row) for row in batch])
    partial.replace(file)
    DISK.sync(file.parent)
