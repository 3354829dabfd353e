"""Alembic's scripts and the checks of the schema. `tests/integration/test_upgrade.py` kills real migrations."""

from __future__ import annotations

import shutil
from contextlib import closing
from pathlib import Path

import pytest
import sqlalchemy as sa
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from alembic.script import ScriptDirectory

from fleetfed.cloud_coordinator.coordinator.storage import migration, tables
from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.cloud_coordinator.coordinator.storage.tables import SCHEMA_VERSION
from fleetfed.shared.errors import StorageError
from fleetfed.shared.system.blobstore import BlobStore
from tests.cloud_coordinator.coordinator.storage.records import ROUND


def add_migration(monkeypatch: pytest.MonkeyPatch, directory: Path, *statements: str) -> None:
    scripts = Path(shutil.copytree(migration.MIGRATION_SCRIPTS_DIRECTORY, directory / "100% scripts"))
    (scripts / "versions" / "next.py").write_text(
        f"from alembic import op\nrevision, down_revision = '{SCHEMA_VERSION + 1}', '{SCHEMA_VERSION}'\n"
        f"def upgrade(): list(map(op.execute, {statements}))"
    )
    monkeypatch.setattr(migration, "MIGRATION_SCRIPTS_DIRECTORY", scripts)
    monkeypatch.setattr(tables, "SCHEMA_VERSION", SCHEMA_VERSION + 1)
    monkeypatch.setattr(tables, "MIN_COMPATIBLE_SCHEMA_VERSION", SCHEMA_VERSION + 1)


@pytest.mark.long
def test_scripts_create_the_same_tables_as_a_new_database_has(url: str) -> None:
    assert ScriptDirectory(str(migration.MIGRATION_SCRIPTS_DIRECTORY)).get_heads() == [str(SCHEMA_VERSION)]
    with sa.create_engine(url, poolclass=sa.NullPool).begin() as connection:
        migration.run_scripts(connection, SCHEMA_VERSION)
        context = MigrationContext.configure(connection, opts={"version_table": migration.REVISION_TABLE.name})
        assert compare_metadata(context, tables.metadata) == []


@pytest.mark.parametrize("failing", ["backup", "script"])
@pytest.mark.long
def test_failed_backup_or_script_leaves_the_database_unchanged(
    store: CoordinatorStore, url: str, blobs: BlobStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failing: str
) -> None:
    store.open_round(ROUND)
    store.close()
    add_migration(monkeypatch, tmp_path, "DROP TABLE rounds", "NONSENSE" if failing == "script" else "SELECT 1")
    if failing == "backup":
        (tmp_path / f"schema-{SCHEMA_VERSION}.db").mkdir()
    with pytest.raises(StorageError, match="The database is unchanged"):
        CoordinatorStore(url, blobs)
    monkeypatch.undo()
    with closing(CoordinatorStore(url, blobs)) as again:
        assert again.rounds(limit=9) == [ROUND]


@pytest.mark.long_cases
def test_older_version_rejects_an_incompatible_schema_but_reads_its_backup(
    store: CoordinatorStore, url: str, blobs: BlobStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store.open_round(ROUND)
    store.add_seal(1, b"s" * 32)
    store.close()
    add_migration(monkeypatch, tmp_path, "ALTER TABLE rounds RENAME TO history")
    CoordinatorStore(url, blobs).close()
    monkeypatch.undo()
    with pytest.raises(StorageError, match=f"has schema {SCHEMA_VERSION + 1}, but .* Run the version that wrote it"):
        CoordinatorStore(url, blobs)
    with closing(CoordinatorStore(f"sqlite:///{tmp_path}/schema-{SCHEMA_VERSION}.db", blobs)) as copy:
        assert (copy.rounds(limit=9), copy.seal(1)) == ([ROUND], None)
