"""Covers a standby coordinator, with real processes and a real PostgreSQL server."""

from __future__ import annotations

import asyncio
import contextlib
import json
import tarfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
import sqlalchemy as sa
from fleetfed_testing import takeovers
from fleetfed_testing.postgresql import PostgreSQL
from fleetfed_testing.waiting import PATIENCE, eventually

from fleetfed.cli.app import run
from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig, TaskConfig
from fleetfed.cloud_coordinator.coordinator.recovery import readiness
from fleetfed.cloud_coordinator.coordinator.recovery.backup import write_backup
from fleetfed.sdk.fleet import Fleet
from fleetfed.shared.errors import ConfigError, StorageError
from fleetfed.shared.wire.messages import Command

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def server() -> Iterator[PostgreSQL]:
    with contextlib.closing(PostgreSQL()) as started:
        yield started


async def test_rounds_and_audit_log_survive_failover_and_failback(tmp_path: Path, server: PostgreSQL) -> None:
    assert (await takeovers.run(tmp_path, server.new_database(), kills=2)).wrong == []


async def test_an_idle_coordinator_that_lost_its_lock_exits(tmp_path: Path, server: PostgreSQL) -> None:
    database, (first, second) = server.new_database(), takeovers.NAMES
    async with takeovers.pair(tmp_path, database, members=False) as both:
        supervisor = both.fleet.fleet.supervisor
        await both.stand_by(second)
        await supervisor.stop([second])
        assert not (both.state(second) / "blobs").exists(), "a standby that is stopped does not take over"
        await both.stand_by(second)
        with sa.create_engine(database, poolclass=sa.NullPool).connect() as connection:
            connection.exec_driver_sql("SELECT pg_terminate_backend(pid) FROM pg_locks WHERE locktype = 'advisory'")
        await eventually(supervisor.failed.done)
        assert (supervisor.failed.result().name, supervisor.failed.result().code) == (first, 3)
        assert (await both.fleet.ask(Command.ROUND_STATUS))["version"] == 1


def test_a_standby_needs_shared_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    assert run(["coordinator", "init"]) == 0
    assert run(["coordinator", "run", "--standby"]) == 2
    assert "storage.blobs" in capsys.readouterr().err


async def test_tasks_on_postgresql_are_backed_up_and_taken_over(tmp_path: Path, server: PostgreSQL) -> None:
    first, second = takeovers.NAMES
    async with takeovers.pair(tmp_path, server.new_database(), members=False) as both:
        operator = Fleet(both.fleet.directory.operator, timeout=PATIENCE)
        await both.stand_by(second)
        await asyncio.to_thread(operator.add_task, "arm-b", both.fleet.model)
        config = CoordinatorConfig.load(both.fleet.directory.config(first))
        write_backup(replace(config, tasks={"never-run": TaskConfig()}), tmp_path / "fleet.tar", now=0)
        with tarfile.open(tmp_path / "fleet.tar") as backup:
            assert [name for name in backup.getnames() if "task" in name] == ["arm-b.task.tar"]
        await both.fleet.kill(first)
        tasks = await asyncio.to_thread(operator.tasks)
        assert [(each["name"], each["version"]) for each in tasks] == [("default", 1), ("arm-b", 1)]


async def test_a_standby_without_its_store_is_unhealthy_and_leaves_the_takeover_to_another(
    tmp_path: Path, server: PostgreSQL
) -> None:
    first, second = takeovers.NAMES
    async with takeovers.pair(tmp_path, server.new_database(), members=False) as both:
        config, status, mount = both.config(second), both.state(second) / "status.json", tmp_path / "mount"
        config.write_text(config.read_text().replace("/bucket", "/mount"))
        mount.symlink_to("bucket")
        await both.stand_by(second)
        mount.unlink()
        await eventually(lambda: "lacks the latest model" in status.read_text())
        assert await asyncio.to_thread(run, ["coordinator", "status", "-c", str(config), "--healthy"]) != 0
        await both.fleet.kill(first)
        await both.start(first)
        assert (await both.fleet.ask(Command.ROUND_STATUS))["version"] == 1
        mount.symlink_to("bucket")
        await eventually(lambda: not json.loads(status.read_text())["not_ready_reason"])


async def test_standby_readiness_checks_report_missing_prerequisites(tmp_path: Path, server: PostgreSQL) -> None:
    async with takeovers.pair(tmp_path, server.new_database(), members=False) as both:
        config = CoordinatorConfig.load(both.config(takeovers.NAMES[1]))
        read_only = str(
            sa.make_url(config.database_url).update_query_dict({"options": "-cdefault_transaction_read_only=on"})
        )
        with pytest.raises(sa.exc.SQLAlchemyError, match="read-only"):
            readiness.check_storage(replace(config, storage=replace(config.storage, database=read_only)))
        (tmp_path / "bucket" / "tasks").touch()
        with pytest.raises(StorageError, match="tasks/arm"):
            readiness.check_storage(replace(config, tasks={"arm": TaskConfig()}))
        with pytest.raises(ConfigError, match="cannot log in to the broker"):
            readiness.check_broker(replace(config.connection("coordinator"), port=1))
        with pytest.raises(ConfigError, match="missing"):
            readiness.check_settings(replace(config, tasks={"arm": TaskConfig(evaluator="missing:evaluate")}))
