"""Give the coordinator of this process one more migration, which adds the column ``rounds.added``.

See `Build.with_addition`. Older rows get 0, and no code uses the column.
"""

from __future__ import annotations

import os
import shutil
import signal
import sys
from pathlib import Path

import sqlalchemy as sa

from fleetfed.cloud_coordinator.coordinator.storage import migration, tables

DIE_AT = "FLEETFED_DIE_AT"
"""Environment variable: the process kills itself after the first SQL statement that starts with its value.

Statements on the backup's copy of the database have the prefix ``copy: ``.
"""
_SCRIPT = f"""\
import sqlalchemy as sa
from alembic import op

revision, down_revision = "{tables.SCHEMA_VERSION + 1}", "{tables.SCHEMA_VERSION}"

def upgrade():
    op.add_column("rounds", sa.Column("added", sa.Integer))
    op.execute("UPDATE rounds SET added = 0")
"""


def write_scripts(directory: Path) -> None:
    """Write today's migration scripts and the added one into the directory that `Build.with_addition` gets."""
    scripts = shutil.copytree(migration.MIGRATION_SCRIPTS_DIRECTORY, directory / "migrations")
    (scripts / "versions" / "added.py").write_text(_SCRIPT)


def install() -> None:
    """Use the scripts of `write_scripts`, and obey `DIE_AT`."""
    migration.MIGRATION_SCRIPTS_DIRECTORY = Path(sys.modules["sitecustomize"].__file__).with_name("migrations")
    tables.SCHEMA_VERSION += 1
    if DIE_AT in os.environ:
        sa.event.listen(sa.Engine, "after_cursor_execute", _die)


def _die(connection, _cursor, statement, *_) -> None:
    prefix = "copy: " if "schema-" in (connection.engine.url.database or "") else ""
    if (prefix + statement.strip()).startswith(os.environ[DIE_AT]):
        os.kill(os.getpid(), signal.SIGKILL)
