"""A backup restores into either database, or changes nothing."""

from __future__ import annotations

import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from fleetfed_testing.postgresql import PostgreSQL
from fleetfed_testing.signed_fleet import T0, SignedFleet

from fleetfed.cloud_coordinator.coordinator.config import StorageConfig
from fleetfed.cloud_coordinator.coordinator.recovery.backup import restore_backup, write_backup
from fleetfed.shared.audit.check import read_logs
from fleetfed.shared.audit.log import LOG_FILE_NAME, AuditLog, read_log
from fleetfed.shared.clock import DAY_MS
from fleetfed.shared.control.states import State
from fleetfed.shared.errors import ConfigError, StorageError
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.wire.messages import Command
from tests.cloud_coordinator.coordinator.recovery.restored import Start, train


@pytest.fixture(scope="module")
def server() -> Iterator[PostgreSQL]:
    server = PostgreSQL()
    yield server
    server.close()


@pytest.mark.parametrize(
    ("source", "target"),
    [
        ("sqlite", "sqlite"),
        *(pytest.param(*each, marks=pytest.mark.slow) for each in (("pg", "pg"), ("sqlite", "pg"), ("pg", "sqlite"))),
    ],
)
@pytest.mark.long
async def test_a_backup_of_a_running_coordinator_restores_into_either_database(
    start: Start, tmp_path: Path, request: pytest.FixtureRequest, source: str, target: str
) -> None:
    def storage(kind: str) -> StorageConfig:
        return StorageConfig(database=request.getfixturevalue("server").new_database() if kind == "pg" else "")

    first, file = start("first", storage=storage(source)), tmp_path / "fleet.tar"
    await train(first, 2)
    assert not (await first.ask(Command.FLEET_QUARANTINE, id="c")).error
    about = write_backup(first.config, file, now=T0)
    assert (about.version, about.round, file.stat().st_mode & 0o777) == (3, 3, 0o600)

    second = start("second", storage=storage(target))
    if target == "pg":
        with pytest.raises(StorageError, match="another coordinator is using"):
            restore_backup(second.config, file, now=T0)
    second.store.drop_files()
    await second.close()
    (second.config.state / LOG_FILE_NAME).unlink()
    _, replaced = restore_backup(second.config, file, now=T0 + 1)
    assert replaced is not None
    assert (replaced / "coordinator.db").exists()
    second.open()
    assert second.store.versions(limit=9) == first.store.versions(limit=9)
    assert [each.outcome for each in second.store.rounds(limit=9)] == ["lost", "committed", "committed"]
    assert (second.state(), list(second.coordinator.quarantine.devices)) == (State.PAUSED, ["c"])
    log = read_log(second.config.state / LOG_FILE_NAME)
    assert [each.what for each in log.entries[-2:]] == ["fleet.quarantine", "coordinator.restore"]
    assert (log.problem, log.gaps) == ("", (log.count,))
    assert not (await second.ask(Command.FLEET_UNQUARANTINE, id="c")).error
    assert not (await second.ask(Command.ROUND_START)).error
    await train(second, 1)
    assert second.manifest().version == 4


@pytest.mark.slow
async def test_backup_and_restore_without_local_audit_log_use_database_copy(
    start: Start, tmp_path: Path, server: PostgreSQL
) -> None:
    world, file = start("active", storage=StorageConfig(database=server.new_database())), tmp_path / "fleet.tar"
    log = world.config.state / LOG_FILE_NAME
    content = log.read_bytes()
    log.unlink()
    write_backup(world.config, file, now=T0)
    with tarfile.open(file) as archive:
        assert archive.getmember(LOG_FILE_NAME).size == len(content)
    log.write_bytes(content)
    await world.ask(Command.FLEET_QUARANTINE, id="c")
    await world.close()
    log.unlink()
    restore_backup(world.config, file, now=T0 + 1)
    assert [each.what for each in read_log(log).entries] == ["log.begin", "fleet.quarantine", "coordinator.restore"]


@pytest.mark.long
async def test_corrupt_or_foreign_backup_is_rejected_without_changes(start: Start, tmp_path: Path) -> None:
    world, file = start("own"), tmp_path / "fleet.tar"
    write_backup(world.config, file, now=T0)
    await world.close()
    good, database = file.read_bytes(), (world.config.state / "coordinator.db").read_bytes()
    with tarfile.open(file) as archive:
        places = [each.offset_data for each in archive if each.name.startswith(("blobs/", "backup", "coordinator"))]
    flipped = [good[:at] + bytes([good[at] ^ 1]) + good[at + 1 :] for at in places]
    for content in (b"", good[: len(good) // 2], *flipped):
        file.write_bytes(content)
        with pytest.raises(ConfigError, match="is not a valid backup"):
            restore_backup(world.config, file, now=T0)
    file.unlink()
    write_backup(start("other", fleet=SignedFleet(predictable=True)).config, file, now=T0)
    with pytest.raises(ConfigError, match="a different fleet"):
        restore_backup(world.config, file, now=T0)
    assert (world.config.state / "coordinator.db").read_bytes() == database


@pytest.mark.long
async def test_a_release_can_be_rolled_back_after_a_restore_on_another_machine(start: Start, tmp_path: Path) -> None:
    first, second = start("first"), start("second")
    await train(first, 4)
    for version in (2, 5):
        await first.ask(Command.RELEASE_PROMOTE, version=version)
    write_backup(first.config, tmp_path / "fleet.tar", now=T0)
    await second.close()
    restore_backup(second.config, tmp_path / "fleet.tar", now=T0)
    second.open()
    assert not (await second.ask(Command.RELEASE_ROLLBACK)).error
    assert second.coordinator.context.blobs.has(second.manifest().releases[0].file.digest)


@pytest.mark.long
async def test_restore_on_an_empty_disk_brings_back_the_audit_logs_of_earlier_keys(
    start: Start, tmp_path: Path
) -> None:
    world, file = start("own"), tmp_path / "fleet.tar"
    await world.close()
    state = world.config.state
    for now, each in enumerate((world.fleet.identity("other", Role.COORDINATOR, "_"), world.identity), T0):
        AuditLog(state, each.key, each.encoded_certificate).append(now=now)
    write_backup(world.config, file, now=T0 + 2)
    state.rename(tmp_path / "lost")
    restore_backup(world.config, file, now=T0 + 3)
    reports = read_logs(state / LOG_FILE_NAME, world.identity, since=0, entry_filter=bool)
    assert [each.problem for each in reports.values()] == [""] * 3


@pytest.mark.long_cases
@pytest.mark.parametrize("is_standby", [False, True])
async def test_restore_in_place_keeps_the_revocations_since_the_backup(
    start: Start, tmp_path: Path, is_standby: bool
) -> None:
    world, file = start("own"), tmp_path / "fleet.tar"
    write_backup(world.config, file, now=T0)
    assert not (await world.ask(Command.KEYS_REVOKE, revocations=world.fleet.revocations(1, (777,)))).error
    if is_standby:
        (world.config.state / "revoked.bin").unlink()
        await world.restart()
    await world.close()
    restore_backup(world.config, file, now=T0)
    world.open()
    assert world.coordinator.context.verifier.is_revoked(777)


@pytest.mark.long
async def test_damaged_trust_file_is_neither_backed_up_nor_stops_renewals(start: Start, tmp_path: Path) -> None:
    world, file = start("own"), tmp_path / "fleet.tar"
    path = world.config.state / "trust.bin"
    damaged = path.read_bytes().replace(b'"_type":"timestamp"', b'"_type":"timestamq"')
    path.write_bytes(damaged)
    write_backup(world.config, file, now=T0)
    assert damaged not in file.read_bytes()
    world.clock.now += 2 * DAY_MS
    await world.restart()
    assert world.coordinator.shared.trust.store.issued == world.clock.now
