"""Covers upgrades of real processes from the previous release to today's code and back, and database migrations."""

from __future__ import annotations

import contextlib
import signal

import pytest
import sqlalchemy as sa
from fleetfed_testing import added_column
from fleetfed_testing.local_fleet import prepared
from fleetfed_testing.mixed_fleet import (
    GATEWAY,
    PATIENT,
    TODAY,
    application_file,
    assert_all_was_understood,
    assert_runs,
    dump,
    pause,
    restart,
    start,
)
from fleetfed_testing.postgresql import PostgreSQL
from fleetfed_testing.takeovers import NAMES, pair

from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig
from fleetfed.cloud_coordinator.coordinator.storage.migration import REVISION_TABLE
from fleetfed.cloud_coordinator.coordinator.storage.tables import SCHEMA_VERSION
from fleetfed.sdk.local.layout import COORDINATOR_ID
from fleetfed.shared.audit.log import LOG_FILE_NAME, read_log
from fleetfed.shared.wire.messages import Command

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]


@pytest.fixture(scope="module")
def server():
    with contextlib.closing(PostgreSQL()) as started:
        yield started


@pytest.fixture(scope="module")
def migrating(tmp_path_factory):
    """Today's code with one more migration, because a release need not have any."""
    directory = tmp_path_factory.mktemp("migrating")
    added_column.write_scripts(directory)
    return TODAY.with_addition(added_column.__name__, directory)


def schema_of(url):
    (row,) = dump(url)[REVISION_TABLE.name]
    return int(row["version_num"])


async def two_more_rounds(fleet):
    """Wait for the open round, and for one that begins after it."""
    last = (await fleet.ask(Command.ROUND_STATUS))["round"]
    await fleet.until(lambda status: status.round > last + 1)


async def assert_no_round_lost(fleet, url):
    await pause(fleet)
    rounds = dump(url)["rounds"]
    found = [(row["number"], row["version"], row["participants"]) for row in rounds]
    assert found == [(number + 1, number + 2, len(fleet.devices)) for number in range(len(rounds))], fleet.logs()
    await fleet.held_by_all(rounds[-1]["version"])
    return rounds


@pytest.mark.parametrize("order", [1, -1], ids=["coordinator_first", "devices_first"])
async def test_rolling_upgrade_and_downgrade_of_a_training_fleet_lose_no_round(tmp_path, builds, order):
    async with prepared(tmp_path, devices=5, rounds=PATIENT | {"stop_at_divergence": False}) as fleet:
        await start(fleet, builds["previous"])
        config = CoordinatorConfig.load(fleet.directory.config(COORDINATOR_ID))
        slow = fleet.devices[0]
        await fleet.begin(0)
        await fleet.finished(1)
        for build in (builds["today"], builds["previous"]):
            for names in [[COORDINATOR_ID], [GATEWAY], fleet.devices][::order]:
                # Each change meets an open round with accepted updates.
                fleet.hold(slow)
                await fleet.training(slow)
                await fleet.answered(4)
                await restart(fleet, build, *names)
                fleet.release(slow)
                await two_more_rounds(fleet)
            assert_all_was_understood(fleet)
        await assert_no_round_lost(fleet, config.database_url)
    log = read_log(config.state / LOG_FILE_NAME)
    assert (log.problem, [entry.what for entry in log.entries]) == ("", ["log.begin", "round.start", "round.pause"])


@contextlib.asynccontextmanager
async def training_pair(directory, url, build):
    """Run rounds with two devices, under the first of `NAMES`. All processes have one build."""
    with pytest.MonkeyPatch.context() as patch:
        # `pair` starts its processes with the environment of this one.
        patch.setenv("PYTHONPATH", build.environment["PYTHONPATH"])
        async with pair(directory, url) as both:
            for name in (COORDINATOR_ID, GATEWAY, *both.fleet.devices):
                await assert_runs(both.fleet, name, build)
            await both.fleet.begin(0)
            await both.fleet.finished(1)
            yield both


async def stand_by(both, name, build):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", build.environment["PYTHONPATH"])
        await both.stand_by(name)
    await assert_runs(both.fleet, name, build, both.state(name))


async def test_standby_of_the_other_version_takes_over_without_losing_a_round(tmp_path, builds, server):
    url = server.new_database()
    old, new = NAMES
    async with training_pair(tmp_path, url, builds["previous"]) as both:
        fleet = both.fleet
        await stand_by(both, new, builds["today"])
        await fleet.fleet.supervisor.stop([old])
        await two_more_rounds(fleet)
        await stand_by(both, old, builds["previous"])
        await fleet.kill(new)
        await two_more_rounds(fleet)
        await assert_no_round_lost(fleet, url)


async def test_standby_migrates_only_when_it_takes_over_and_the_older_one_can_follow_it(tmp_path, migrating, server):
    url = server.new_database()
    old, new = NAMES
    async with training_pair(tmp_path, url, TODAY) as both:
        fleet = both.fleet
        await stand_by(both, new, migrating)
        await two_more_rounds(fleet)
        assert schema_of(url) == SCHEMA_VERSION
        await fleet.fleet.supervisor.stop([old])
        await two_more_rounds(fleet)
        assert schema_of(url) == SCHEMA_VERSION + 1
        assert (both.state(new) / f"schema-{SCHEMA_VERSION}.tar").exists()
        await stand_by(both, old, TODAY)
        await fleet.kill(new)
        await two_more_rounds(fleet)
        assert {row["added"] for row in await assert_no_round_lost(fleet, url)} == {0, None}


@pytest.mark.parametrize(("servers", "command"), [("previous", "today"), ("today", "previous")])
async def test_command_controls_a_coordinator_of_the_other_version(tmp_path, builds, servers, command):
    build = builds[command]
    assert (await build.run("--version")).split()[-1] == build.version
    async with prepared(tmp_path, devices=5) as fleet:
        await start(fleet, builds[servers])
        await build.operate(fleet, "release", "hold")
        await build.operate(fleet, "round", "start", "--rounds", 2)
        await fleet.finished(2)
        trained = await fleet.held_by_all(3)
        assert (await build.operate(fleet, "round", "status"))["version"] == 3
        rounds = (await build.operate(fleet, "round", "list"))["rounds"]
        assert [(row["outcome"], row["contributors"]) for row in rounds] == [("committed", 5)] * 2
        assert [row["id"] for row in (await build.operate(fleet, "fleet", "list"))["gateways"]] == [GATEWAY]

        await build.operate(fleet, "release", "promote", 3)
        await application_file(fleet, 3)
        releases = await build.operate(fleet, "release", "list")
        assert (releases["held"], releases["releases"][0]["version"]) == (True, 3)
        # The first weights are now further away than the default policy allows for one step.
        keys = ("--keys", fleet.directory.keys, "--config", fleet.directory.operator)
        await build.run("keys", "policy", "allow-model", fleet.model, *keys)
        await build.operate(fleet, "model", "publish", fleet.model)
        assert await fleet.held_by_all(4) != trained

        fleet.hold()
        await build.operate(fleet, "round", "start")
        await fleet.training("d-01")
        await build.operate(fleet, "round", "abort")
        assert (await fleet.finished(3))["outcome"] == "aborted"


@pytest.mark.parametrize("database", ["sqlite", "postgresql"])
async def test_killed_migration_changes_nothing_and_both_schemas_restore_its_backup(
    tmp_path, migrating, database, request
):
    pytest.importorskip("dp_accounting")
    privacy = {"noise_multiplier": 40.0, "participations": 9, "clip": 1.0, "epsilon": 8.0}
    async with prepared(tmp_path, devices=2, cohort=2, rounds=PATIENT | {"privacy": privacy}) as fleet:
        if database == "postgresql":
            fleet.settings.tables["storage"] = {"database": request.getfixturevalue("server").new_database()}
        fleet.add_task("second")
        await fleet.start()
        await fleet.begin(1)
        first = await fleet.finished(1)
        fleet.hold()
        await fleet.begin(1)
        await fleet.training("d-01")
        await fleet.fleet.supervisor.stop([COORDINATOR_ID])
        path = fleet.directory.config(COORDINATOR_ID)
        config = CoordinatorConfig.load(path)
        url, backup = config.database_url, config.state / f"schema-{SCHEMA_VERSION}.tar"
        before, audit = dump(url), (config.state / LOG_FILE_NAME).read_bytes()

        for statement in ("copy: INSERT INTO rounds", "ALTER TABLE rounds", f"UPDATE {REVISION_TABLE.name}"):
            death = {added_column.DIE_AT: statement}
            await migrating.run("coordinator", "run", "-c", path, code=-signal.SIGKILL, **death)
            assert dump(url) == before
            assert backup.exists() != statement.startswith("copy")
        await restart(fleet, migrating, COORDINATOR_ID)
        fleet.release()
        second = await fleet.finished(2)
        assert (second["contributors"], await fleet.finished(1)) == (2, first)
        assert second["epsilon"] > first["epsilon"]
    assert schema_of(url) == schema_of(config.for_task("second").database_url) == SCHEMA_VERSION + 1
    assert (config.state / LOG_FILE_NAME).read_bytes().startswith(audit)
    assert before["seals"][0]["secret"] not in backup.read_bytes()
    assert not list(config.state.glob(".schema-*"))

    for build in (TODAY, migrating):
        with sa.create_engine(url, poolclass=sa.NullPool).begin() as connection:
            connection.exec_driver_sql("UPDATE rounds SET outcome = 'aborted'")
        await build.run("coordinator", "restore", backup, "-c", path)
        found = dump(url)
        assert [row["outcome"] for row in found["rounds"]] == ["committed", "lost"]
        assert found["versions"] == before["versions"]
        assert next(row for row in before["documents"] if row["name"] == "privacy") in found["documents"]
    assert schema_of(url) == SCHEMA_VERSION + 1
