"""Covers upgrades of real processes to a build with added fields and an added column, and back."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from fleetfed_testing.local_fleet import LocalFleet, prepared, running
from fleetfed_testing.newer_data import with_limit
from fleetfed_testing.next_build import DIE_AT, LIMITED_EPOCHS, NEXT_VERSION, build_next
from fleetfed_testing.postgresql import PostgreSQL
from fleetfed_testing.takeovers import NAMES, pair
from fleetfed_testing.waiting import PATIENCE, eventually

from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig
from fleetfed.cloud_coordinator.coordinator.recovery.backup import restore_backup
from fleetfed.cloud_coordinator.coordinator.storage.migration import REVISION_TABLE
from fleetfed.cloud_coordinator.coordinator.storage.tables import SCHEMA_VERSION
from fleetfed.sdk.local.layout import COORDINATOR_ID
from fleetfed.shared.audit.log import LOG_FILE_NAME, read_log
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.trust.policy import OtherCards
from fleetfed.shared.wire.messages import Command

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]

GATEWAY = "g-north"
PATIENT = {"deadline": 3600, "expires": 7200}
"""Round settings under which no deadline passes, however slowly processes start."""
Build = dict[str, str]


@pytest.fixture(scope="module")
def newer(tmp_path_factory: pytest.TempPathFactory) -> Build:
    return build_next(tmp_path_factory.mktemp("next"))


@pytest.fixture(scope="module")
def server() -> Iterator[PostgreSQL]:
    with contextlib.closing(PostgreSQL()) as started:
        yield started


async def restart(fleet: LocalFleet, build: Build, *names: str) -> None:
    """Stop processes as systemd does, and start them from a build. The empty one is this version."""
    supervisor = fleet.fleet.supervisor
    await supervisor.stop(supervisor.names().intersection(names))
    for name in names:
        await supervisor.start(name, fleet.fleet.command(name), environment=build)
    await eventually(lambda: all(fleet.directory.status(name).get("pid") == supervisor.pid(name) for name in names))
    assert all(fleet.directory.status(name)["software"].endswith(NEXT_VERSION) == bool(build) for name in names)


async def fleetfed(build: Build, *arguments: object, code: int = 0) -> str:
    command = (sys.executable, "-P", "-m", "fleetfed.cli", *map(str, arguments))
    process = await asyncio.create_subprocess_exec(*command, env=os.environ | build, stderr=asyncio.subprocess.PIPE)
    try:
        _, said = await asyncio.wait_for(process.communicate(), PATIENCE)
    except TimeoutError:
        process.kill()
        raise
    assert process.returncode == code, said.decode()
    return " ".join(said.decode().split())


def dump(url: str) -> dict[str, list[dict[str, Any]]]:
    """Return all rows of a database, without using FleetFed's tables."""
    with sa.create_engine(url, poolclass=sa.NullPool).connect() as connection:
        found = sa.MetaData()
        found.reflect(connection)
        return {
            name: [dict(row) for row in connection.execute(sa.select(table).order_by(*table.primary_key)).mappings()]
            for name, table in found.tables.items()
        }


async def two_more_rounds(fleet: LocalFleet) -> None:
    """Wait for the open round, and for one that begins after it."""
    last = (await fleet.ask(Command.ROUND_STATUS))["round"]
    await fleet.until(lambda status: status.round > last + 1)


async def assert_no_round_lost(fleet: LocalFleet, url: str) -> list[dict[str, Any]]:
    await fleet.ask(Command.ROUND_PAUSE)
    await fleet.until(lambda status: status.state == "paused")
    rounds = dump(url)["rounds"]
    found = [(row["number"], row["version"], row["participants"]) for row in rounds]
    assert found == [(number + 1, number + 2, len(fleet.devices)) for number in range(len(rounds))], fleet.logs()
    print(f"{len(rounds)} rounds, each with a version and all {len(fleet.devices)} updates")
    return rounds


@pytest.mark.parametrize("order", [1, -1], ids=["coordinator_first", "devices_first"])
async def test_rolling_upgrade_and_rollback_of_a_training_fleet_lose_no_round(
    tmp_path: Path, newer: Build, order: int
) -> None:
    async with running(tmp_path, devices=5, rounds=PATIENT | {"stop_at_divergence": False}) as fleet:
        config, slow = CoordinatorConfig.load(fleet.directory.config(COORDINATOR_ID)), fleet.devices[0]
        roles = [[COORDINATOR_ID], [GATEWAY], fleet.devices][::order]
        await fleet.begin(0)
        await fleet.finished(1)
        for names in roles:
            # The upgrade meets an open round with accepted updates. The rollback meets whatever moment it is.
            fleet.hold(slow)
            await fleet.training(slow)
            await fleet.answered(4)
            await restart(fleet, newer, *names)
            fleet.release(slow)
            await two_more_rounds(fleet)
        for names in roles:
            await restart(fleet, {}, *names)
            await two_more_rounds(fleet)
        rounds = await assert_no_round_lost(fleet, config.database_url)
        assert {row["added"] for row in rounds} == {0, 1, None}
        await fleet.held_by_all(rounds[-1]["version"])
        for name in (GATEWAY, *fleet.devices):
            assert not {"malformed", "decompression", "unknown_version"} & set(fleet.directory.status(name)["rejected"])
    log = read_log(config.state / LOG_FILE_NAME)
    assert (log.problem, [entry.what for entry in log.entries]) == ("", ["log.begin", "round.start", "round.pause"])


async def test_newer_and_older_standbys_take_over_without_losing_a_round(
    tmp_path: Path, newer: Build, server: PostgreSQL, monkeypatch: pytest.MonkeyPatch
) -> None:
    url, (old, new) = server.new_database(), NAMES
    async with pair(tmp_path, url) as both:
        fleet = both.fleet
        with monkeypatch.context() as patch:
            patch.setenv("PYTHONPATH", newer["PYTHONPATH"])
            await both.stand_by(new)
        await fleet.begin(0)
        await fleet.finished(1)
        assert dump(url)[REVISION_TABLE.name] == [{"version_num": str(SCHEMA_VERSION)}]
        await fleet.fleet.supervisor.stop([old])
        await two_more_rounds(fleet)
        assert (both.state(new) / f"schema-{SCHEMA_VERSION}.tar").exists()
        await both.stand_by(old)
        await fleet.kill(new)
        await two_more_rounds(fleet)
        assert {row["added"] for row in await assert_no_round_lost(fleet, url)} == {0, 1, None}


@pytest.mark.parametrize("database", ["sqlite", "postgresql"])
async def test_killed_migration_changes_nothing_and_both_versions_restore_its_backup(
    tmp_path: Path, newer: Build, database: str, request: pytest.FixtureRequest
) -> None:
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
            await fleetfed(newer | {DIE_AT: statement}, "coordinator", "run", "-c", path, code=-signal.SIGKILL)
            assert dump(url) == before
            assert backup.exists() != statement.startswith("copy")
        await restart(fleet, newer, COORDINATOR_ID)
        fleet.release()
        second = await fleet.finished(2)
        assert (second["contributors"], await fleet.finished(1)) == (2, first)
        assert second["epsilon"] > first["epsilon"]
    assert dump(config.for_task("second").database_url)[REVISION_TABLE.name] == [
        {"version_num": str(SCHEMA_VERSION + 1)}
    ]
    assert (config.state / LOG_FILE_NAME).read_bytes().startswith(audit)
    assert before["seals"][0]["secret"] not in backup.read_bytes()
    assert not list(config.state.glob(".schema-*"))

    def assert_restored(added: int | None) -> None:
        found = dump(url)
        assert [(row["outcome"], row.get("added")) for row in found["rounds"]] == [
            ("committed", added),
            ("lost", added),
        ]
        assert found["versions"] == before["versions"]
        assert next(row for row in before["documents"] if row["name"] == "privacy") in found["documents"]

    restore_backup(config, backup, now=unix_ms())
    assert_restored(None)
    await fleetfed(newer, "coordinator", "restore", backup, "-c", path)
    assert_restored(0)


async def shown(fleet: LocalFleet, name: str, state: str, unknown: str = "") -> None:
    """Wait until operators see a member in a state, and as too old for a field or not too old at all."""
    command, key = (Command.FLEET_LIST, "gateways") if name == GATEWAY else (Command.FLEET_DEVICES, "devices")
    async with asyncio.timeout(PATIENCE):
        while True:
            for row in (await fleet.ask(command))[key]:
                notes = " ".join(row.get("notes", ()))
                if (row["id"], row["state"], "too_old" in notes) == (name, state, bool(unknown)) and unknown in notes:
                    return
            await asyncio.sleep(0.3)


@pytest.mark.parametrize("old", ["d-03", GATEWAY])
async def test_member_is_shown_as_too_old_while_policy_plan_or_card_use_a_new_limit(
    tmp_path: Path, newer: Build, old: str
) -> None:
    others = [name for name in (COORDINATOR_ID, GATEWAY, "d-01", "d-02", "d-03") if name != old]
    policy, rounds = {"other_cards": OtherCards.ANY, "largest_step": 0.0}, {"start_when": 2, "quorum_fraction": 1.0}
    async with running(tmp_path, devices=3, cohort=2, policy=policy, rounds=rounds, without=others) as fleet:
        operator = ("--config", fleet.directory.operator, "--timeout", PATIENCE)
        set_policy = ("keys", "policy", "set", "--keys", fleet.directory.keys, *operator[:2])

        async def one_round(**settings: Any) -> dict[str, Any]:
            last = (await fleet.ask(Command.ROUND_STATUS)).get("round", 0)
            await fleet.begin(1, **settings)
            row = await fleet.finished(last + 1)
            await fleet.ask(Command.ROUND_PAUSE)
            await fleet.until(lambda status: status.state == "paused")
            return row

        await restart(fleet, newer, *others)
        await fleet.held_by_all(1)
        row = await one_round(epochs=LIMITED_EPOCHS)
        if old == GATEWAY:
            assert row["outcome"] == "aborted"
            assert "too old" in " ".join((await fleet.ask(Command.ROUND_STATUS))["warnings"])
        else:
            assert (row["contributors"], row["declined"]) == (2, {"too_old": 1})
        await shown(fleet, old, "ready", "Plan.limit")
        assert (await one_round(epochs=1))["contributors"] == 3

        await fleetfed(newer, *set_policy, "limit=1")
        await shown(fleet, old, "not_ready", "policy.limit")
        await restart(fleet, {}, old)
        await eventually(
            lambda: "too old to understand policy.limit" in fleet.directory.status(old)["not_ready_reason"]
        )
        if old != GATEWAY:
            assert (await one_round())["contributors"] == 2
        await fleetfed(newer, *set_policy, "limit=0")
        await shown(fleet, old, "ready")
        assert (await one_round())["contributors"] == 3

        card = fleet.model.with_suffix(".card")
        card.write_bytes(with_limit(card.read_bytes()))
        await fleetfed(newer, "model", "publish", fleet.model, *operator)
        await shown(fleet, old, "not_ready", "ModelCard.limit")
        await restart(fleet, newer, old)
        await shown(fleet, old, "ready")
        assert (await one_round())["contributors"] == 3


@pytest.mark.parametrize("name", ["d-03", GATEWAY, COORDINATOR_ID])
async def test_role_that_is_rolled_back_in_a_round_with_a_new_plan_and_card_returns_once_they_are_gone(
    tmp_path: Path, newer: Build, name: str
) -> None:
    everyone = [COORDINATOR_ID, GATEWAY, "d-01", "d-02", "d-03"]
    policy, rounds = {"other_cards": OtherCards.ANY}, PATIENT | {"quorum_fraction": 1.0}
    async with running(tmp_path, devices=3, cohort=2, policy=policy, rounds=rounds, without=everyone) as fleet:
        operator = ("--config", fleet.directory.operator, "--timeout", PATIENCE)
        await restart(fleet, newer, *everyone)
        card = fleet.model.with_suffix(".card")
        card.write_bytes(with_limit(card.read_bytes()))
        await fleetfed(newer, "model", "publish", fleet.model, *operator)
        await fleet.held_by_all(2)
        fleet.hold("d-01")
        await fleet.begin(1, epochs=LIMITED_EPOCHS)
        await fleet.answered(2)

        await restart(fleet, {}, name)
        if name == COORDINATOR_ID:
            assert "too old to understand ModelCard.limit" in await fleetfed({}, "round", "start", *operator, code=5)
        else:
            await shown(fleet, name, "not_ready", ".limit")
            await fleet.ask(Command.ROUND_PAUSE)
        fleet.release("d-01")
        await fleet.finished(1)
        restored = await fleet.ask(Command.MODEL_ROLLBACK, version=1)
        await fleet.held_by_all(restored["version"])
        await fleet.begin(1, start_when=3)
        assert (await fleet.finished(2))["contributors"] == 3
        await shown(fleet, "d-03", "ready")
        await shown(fleet, GATEWAY, "ready")
