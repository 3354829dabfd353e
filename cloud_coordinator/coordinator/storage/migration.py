"""Create, check and migrate the database's schema. Alembic's scripts are in ``migrations/versions``.

Schemas are numbered, and Alembic's revision is that number. A database also stores the oldest schema version whose
software can still use it. So after a purely additive migration, an older standby can take over, and the upgrade can be
rolled back. Every change happens in one transaction, which the caller commits.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

import sqlalchemy as sa

from fleetfed.cloud_coordinator.coordinator.storage import statements, tables
from fleetfed.shared.errors import UnknownFormatError
from fleetfed.shared.system.files import DISK
from fleetfed.shared.version import VERSION

MIGRATION_SCRIPTS_DIRECTORY: Final = Path(__file__).with_name("migrations")
REVISION_TABLE: Final = sa.Table(
    "fleetfed_alembic_version", sa.MetaData(), sa.Column("version_num", sa.String(32), primary_key=True)
)
"""Alembic's table. Its default name would collide with that of MLflow in a shared database."""
_OLDEST_SCRIPT: Final = 3
_COMPATIBLE_SCHEMA_DOCUMENT: Final = "schema"
"""The stored document that holds `tables.MIN_COMPATIBLE_SCHEMA_VERSION`."""
COPY_BATCH_ROWS: Final = 50
"""Batches are small, because a single row can hold megabytes."""


def read_schema(connection: sa.Connection) -> int | None:
    """Return a database's schema, or None if it has no tables yet.

    Raises:
        UnknownFormatError: This version can neither use nor migrate the database.
    """
    names = sa.inspect(connection).get_table_names()
    if tables.documents.name not in names and REVISION_TABLE.name not in names:
        return None
    stored_compatible = connection.scalar(statements.SELECT_DOCUMENT_SQL, {"key": _COMPATIBLE_SCHEMA_DOCUMENT})
    stored_schema = connection.scalar(sa.select(REVISION_TABLE)) if REVISION_TABLE.name in names else None
    try:
        schema = int(stored_schema or "")
        compatible = int(stored_compatible or "")
    except ValueError:
        raise UnknownFormatError(
            f"the database has no schema number that FleetFed {VERSION} knows. Check storage.database. "
            "Run the version that wrote it, or restore a backup with `fleetfed coordinator restore FILE`"
        ) from None
    if schema < _OLDEST_SCRIPT or compatible > tables.SCHEMA_VERSION:
        raise UnknownFormatError(
            f"the database has schema {max(schema, compatible)}, "
            f"but FleetFed {VERSION} uses schema {tables.SCHEMA_VERSION}. "
            "Run the version that wrote it, or see docs/how-to/upgrade.md"
        )
    return schema


def begin(connection: sa.Connection) -> None:
    """Begin a transaction explicitly, because Python's SQLite driver does not for reads or schema changes."""
    if connection.dialect.name == "sqlite":
        connection.exec_driver_sql("BEGIN")


def create(connection: sa.Connection) -> None:
    """Create the current schema in an empty database. This avoids the slow import of Alembic."""
    begin(connection)
    tables.metadata.create_all(connection)
    REVISION_TABLE.create(connection)
    connection.execute(sa.insert(REVISION_TABLE).values(version_num=str(tables.SCHEMA_VERSION)))
    connection.execute(
        sa.insert(tables.documents).values(
            name=_COMPATIBLE_SCHEMA_DOCUMENT, value=b"%d" % tables.MIN_COMPATIBLE_SCHEMA_VERSION
        )
    )


def migrate(connection: sa.Connection) -> None:
    """Migrate a database to the current schema."""
    begin(connection)
    connection.execute(
        statements.UPDATE_DOCUMENT_SQL,
        {"key": _COMPATIBLE_SCHEMA_DOCUMENT, "value": b"%d" % tables.MIN_COMPATIBLE_SCHEMA_VERSION},
    )
    run_scripts(connection, tables.SCHEMA_VERSION)


def run_scripts(connection: sa.Connection, schema: int) -> None:
    """Run Alembic's scripts up to ``schema``, in a transaction that has begun."""
    from alembic import command, config

    settings = config.Config(attributes={"connection": connection, "version_table": REVISION_TABLE.name})
    settings.set_main_option("script_location", str(MIGRATION_SCRIPTS_DIRECTORY).replace("%", "%%"))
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
        old.reflect(target, only=lambda name, _: name not in (REVISION_TABLE.name, tables.seals.name))
        for table in old.sorted_tables:
            # Delete any rows that a migration script inserted, because the source has them too.
            target.execute(sa.delete(table))
            query = sa.select(*(column for column in table.c if column.name not in ("reveal_words", "reveal_blob")))
            for batch in source.execute(query.execution_options(yield_per=COPY_BATCH_ROWS)).mappings().partitions():
                target.execute(sa.insert(table), [dict(row) for row in batch])
    partial.replace(file)
    DISK.sync(file.parent)
