"""A coordinator refuses state of an unknown format before it writes anything, and does not call it corrupt."""

from __future__ import annotations

import asyncio
import shutil
import sqlite3
from contextlib import closing
from dataclasses import replace

import msgpack
import pytest
from fleetfed_testing.signed_fleet import T0

from fleetfed.cloud_coordinator.coordinator.config import TaskConfig
from fleetfed.cloud_coordinator.coordinator.recovery.backup import restore_backup, write_backup
from fleetfed.cloud_coordinator.coordinator.recovery.formats import check_formats
from fleetfed.cloud_coordinator.coordinator.runtime import Runtime, run_coordinator
from fleetfed.shared.errors import ConfigError, UnknownFormatError
from fleetfed.shared.system.blobstore import BlobStore
from fleetfed.shared.system.files import add_checksum
from fleetfed.shared.wire.envelope import FIELDS_BYTES, MAGIC, MessageKind
from tests.cloud_coordinator.coordinator.recovery.restored import train


def execute(state, statement, *values):
    with closing(sqlite3.connect(state / "coordinator.db")) as database, database:
        database.execute(statement, values)


def replace_object(state, column, content):
    (name,) = BlobStore(state / "blobs").put(msgpack.packb(content))
    execute(state, f"UPDATE versions SET {column} = ? WHERE version = (SELECT max(version) FROM versions)", name)


LATER_LIST = (MAGIC + bytes([99, MessageKind.REVOCATIONS])).ljust(FIELDS_BYTES, b"\0")
STORES = {
    "directory": lambda state: (state / "format").write_bytes(add_checksum(b"99 9.0.0\n")),
    "later_schema": lambda state: execute(state, "UPDATE documents SET value = ? WHERE name = 'schema'", b"99"),
    "earlier_schema": lambda state: execute(state, "UPDATE fleetfed_alembic_version SET version_num = '2'"),
    "no_schema": lambda state: execute(state, "DROP TABLE fleetfed_alembic_version"),
    "revocations": lambda state: execute(state, "REPLACE INTO documents VALUES ('revocations', ?)", LATER_LIST),
    "card": lambda state: replace_object(state, "card", {"format": 99}),
    "server_state": lambda state: replace_object(state, "state", [99, "later"]),
}


def contents(state):
    return {path: path.read_bytes() for path in state.rglob("*") if path.is_file()}


@pytest.fixture
async def config(start):
    world = start("first")
    await train(world, 1)
    await world.close()
    (world.config.state / "format").write_bytes(add_checksum(b"4 0.4.0\n"))
    return world.config


@pytest.mark.long_cases
@pytest.mark.parametrize("task", ["", "second"])
@pytest.mark.parametrize("store", STORES)
async def test_unknown_format_is_refused_at_the_start_and_nothing_changes(config, tmp_path, store, task):
    if task:
        config = replace(config, tasks={task: TaskConfig()})
        shutil.copytree(shutil.copytree(config.state, tmp_path / "copy"), config.for_task(task).state)
    check_formats(config)
    STORES[store](config.for_task(task).state)
    before = contents(config.state)
    with pytest.raises(UnknownFormatError, match=r"Run (FleetFed 9\.0\.0|the version that wrote it)") as caught:
        await asyncio.to_thread(run_coordinator, config, lambda: Runtime(config))
    assert "corrupt" not in str(caught.value)
    assert contents(config.state) == before


@pytest.mark.long
async def test_backup_with_an_unknown_server_state_does_not_replace_the_database(config, tmp_path):
    later = replace(config, state=shutil.copytree(config.state, tmp_path / "later"))
    STORES["server_state"](later.state)
    write_backup(later, tmp_path / "backup.tar", now=T0)
    before = (config.state / "coordinator.db").read_bytes()
    with pytest.raises(ConfigError, match="cannot be restored: the stored server state has format 99"):
        restore_backup(config, tmp_path / "backup.tar", now=T0)
    assert (config.state / "coordinator.db").read_bytes() == before
