"""Covers corrupt state: every file that a role has written is emptied, cut and changed in turn."""

from __future__ import annotations

import asyncio
import hashlib
import json
import random
import shutil
import sqlite3
import sys
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.enrollment import EnrollmentHarness
from fleetfed_testing.local_fleet import LocalFleet, prepared, running
from fleetfed_testing.newer_data import with_limit
from fleetfed_testing.waiting import eventually

from fleetfed.cloud_coordinator.authority.enrollment.enroller import Enroller
from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig
from fleetfed.cloud_coordinator.coordinator.members.quarantine import QUARANTINE_DOCUMENT, Quarantine
from fleetfed.cloud_coordinator.coordinator.publishing.retained import MANIFEST_DOCUMENT, refs_of
from fleetfed.cloud_coordinator.coordinator.recovery.backup import restore_backup, write_backup
from fleetfed.cloud_coordinator.coordinator.recovery.objects import assemble
from fleetfed.cloud_coordinator.coordinator.runtime import Runtime, run_coordinator
from fleetfed.cloud_coordinator.coordinator.storage.store import decode_stored_message
from fleetfed.device import config as device_config
from fleetfed.device.agent.runtime import DeviceRuntime
from fleetfed.device.serving.directory import ReleaseDirectory
from fleetfed.device.storage.store import DeviceStore
from fleetfed.device.training.factory import make_trainer
from fleetfed.gateway import config as gateway_config
from fleetfed.gateway.cli import REPLACEABLE_FILES, make_gateway
from fleetfed.sdk.local.layout import BROKER_ID, COORDINATOR_ID
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.errors import StorageError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.node.service import run_program
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.messages import Command, Manifest

pytestmark = pytest.mark.slow

GATEWAY, DEVICE = "g-north", "d-01"
ROUNDS = {
    "privacy": {
        "mechanism": "gateways",
        "sums": 1,
        "noise_multiplier": 40.0,
        "participations": 9,
        "epsilon": 8.0,
    },
}
FLEET: dict[str, Any] = {"devices": 3, "cohort": 3, "rounds": ROUNDS}
KEPT_BY_OPERATORS = {
    "ledger": "new identity",
    "coordinator.db": "fleetfed coordinator restore",
}
"""The only files of a running fleet whose content cannot be had again, each with its remedy."""


def flip(data: bytes, at: int) -> bytes:
    return data[:at] + bytes([data[at] ^ 0x81]) + data[at + 1 :]


def damages(path: Path) -> Iterator[bytes]:
    """Yield corrupt contents of a file. A database is mostly empty, so it is changed where it is not."""
    data = path.read_bytes()
    yield from (b"", data[: len(data) // 2], bytes(len(data)), flip(data, len(data) // 2))
    if data.startswith(b"SQLite"):
        used = [at for at, byte in enumerate(data) if byte]
        yield from (flip(data, at) for at in (18, *random.Random(1).sample(used, 15)))


def files(state: Path) -> list[Path]:
    return sorted(path for path in state.rglob("*") if path.is_file() and not path.is_symlink() and path.stat().st_size)


def corrupted(state: Path, kept: Path) -> Iterator[Path]:
    """Yield each file of a state directory once for each damage, with all other files intact."""
    shutil.copytree(state, kept, symlinks=True)
    for path in files(state):
        for content in damages(kept / path.relative_to(state)):
            path.write_bytes(content)
            yield path
            shutil.rmtree(state)
            shutil.copytree(kept, state, symlinks=True)


@pytest.fixture(scope="module")
def stopped(tmp_path_factory: pytest.TempPathFactory) -> LocalFleet:
    """A fleet that has trained in masked, private rounds, and has stopped in the middle of one."""

    async def run() -> LocalFleet:
        async with running(tmp_path_factory.mktemp("fleet") / "fleet", **FLEET) as fleet:
            await fleet.begin(2)
            await fleet.finished(2)
            await fleet.held_by_all(3)
            fleet.hold("d-03")
            await fleet.begin(1, quorum_fraction=1.0, deadline=3000.0, expires=3600.0)
            await fleet.answered(2)
        return fleet

    return asyncio.run(run())


def stopping(program: Any) -> Any:
    program.stop()
    return program


def start_device(config: Path) -> None:
    settings = device_config.load(config)
    with closing(DeviceStore(settings.state)) as store:
        runtime = DeviceRuntime(settings, Identity.load(settings.identity), store, make_trainer(settings), software="")
        assert store.spending(Identity.load(settings.identity).certificate.fleet).participations == 3
        assert len(store.hedge()) == 32
        for model in store.models:
            assert hashlib.sha256(store.model_path(model).read_bytes()).digest() == model.sha256
            assert store.card(model).name == "small"
        current = ReleaseDirectory(settings.state / "release").current()
        for released in current.retained_versions() if current else ():
            assert hashlib.sha256(released.model.read_bytes()).hexdigest() == released.about["sha256"]
            assert ModelCard.decode(released.card.read_bytes()).name == "small"
        runtime.request_stop()
        runtime.run()


def start_coordinator(config: Path) -> None:
    settings = CoordinatorConfig.load(config)

    def make() -> Runtime:
        runtime = Runtime(settings)
        coordinator = runtime.coordinator
        try:
            assert sum(each.rounds for each in coordinator.privacy.account().segments) == 3
        except StorageError:
            coordinator.context.store.close()
            raise
        manifest = decode_stored_message(coordinator.context.store.document(MANIFEST_DOCUMENT) or b"", Manifest)[0]
        assert all(coordinator.context.blobs.get(ref.digest) for ref in refs_of(manifest))
        assert assemble(manifest, coordinator.context.blobs).file == coordinator.context.blobs.get(
            coordinator.versions.recent[0].file or b""
        )
        runtime.stop()
        return runtime

    run_coordinator(settings, make)


def start_gateway(config: Path) -> None:
    settings = gateway_config.load(config)
    run_program(settings.state, lambda: stopping(make_gateway(settings)), replaceable=REPLACEABLE_FILES)


STARTS = {
    DEVICE: start_device,
    GATEWAY: start_gateway,
    COORDINATOR_ID: start_coordinator,
}


@pytest.mark.parametrize("name", STARTS)
def test_role_with_a_corrupt_file_starts_or_reports_the_file_and_remedy(
    stopped: LocalFleet, tmp_path: Path, name: str
) -> None:
    role = stopped.directory.role(name)
    config, rejected = next(role.glob("*.toml")), dict[str, set[str]]()
    for path in corrupted(role / "state", tmp_path / "kept"):
        try:
            STARTS[name](config)
        except StorageError as error:
            rejected.setdefault(path.name, set()).add(str(error))
    assert set(rejected) == {path.name for path in files(role / "state")} & KEPT_BY_OPERATORS.keys(), rejected
    for file, errors in rejected.items():
        assert not [error for error in errors if file not in error or KEPT_BY_OPERATORS[file] not in error]


async def test_training_continues_after_file_corruption_in_every_role(tmp_path: Path) -> None:
    async with prepared(tmp_path / "fleet", **FLEET) as fleet:
        await fleet.start()
        names = [COORDINATOR_ID, GATEWAY, *fleet.devices, BROKER_ID]
        settings, backup = CoordinatorConfig.load(fleet.directory.config(COORDINATOR_ID)), tmp_path / "fleet.tar"
        await fleet.ask(Command.ROUND_STATUS)
        write_backup(settings, backup, now=unix_ms())
        await fleet.begin(2)
        await fleet.finished(2)
        latest = await fleet.held_by_all(3)
        for name in names:
            await fleet.kill(name)
        kinds = dict(zip(fleet.devices, (0, 1, 3), strict=True))
        for name in names:
            contents = {
                path: list(damages(path))[kinds.get(name, 2)] for path in files(fleet.directory.role(name) / "state")
            }
            for path, content in contents.items():
                # The gateway has the only copy of the latest model then.
                if (
                    path.name not in ("ledger", "record", "record.copy", "trust.bin", "plan.bin")
                    and "relay" not in path.parts
                ):
                    path.write_bytes(content)
        restore_backup(settings, backup, now=unix_ms())
        for name in reversed(names):
            await fleet.start_again(name)
        await fleet.until(lambda status: (status.version, status.round) == (4, 2))
        await fleet.begin(1)
        assert (await fleet.finished(3))["contributors"] == 3
        assert (await fleet.ask(Command.MODEL_SHOW, version=4))["sha256"] == latest
        assert (await fleet.ask(Command.ROUND_STATUS))["privacy"]["rounds"] == 3
        await eventually(lambda: all(has_intact_release(fleet.directory.role(name)) for name in fleet.devices))


def has_intact_release(device: Path) -> bool:
    release = device / "state" / "release"
    with suppress(OSError, ValueError):
        expected = json.loads((release / "model.json").read_bytes())["sha256"]
        return bool(hashlib.sha256((release / "model.safetensors").read_bytes()).hexdigest() == expected)
    return False


def test_enrollment_service_with_a_corrupt_file_starts_or_reports_the_remedy(tmp_path: Path) -> None:
    service = EnrollmentHarness(tmp_path)
    state, register = service.settings.state, service.settings.state / "enroll.sqlite"
    service.enroller.close()
    backup = register.read_bytes()
    service.enroller = Enroller(service.settings)
    first = service.enroll("d-1").certificate.serial
    service.enroller.close()
    rejected: dict[str, set[str]] = {}
    for path in corrupted(state, tmp_path / "kept"):
        try:
            with closing(Enroller(service.settings)) as service.enroller:
                service.token()
                service.enroller.devices()
        except StorageError as error:
            rejected.setdefault(path.name, set()).add(str(error))
    assert set(rejected) == {"enroll.sqlite", "ca.crt", "ca.key"}
    assert not [
        error for file, errors in rejected.items() for error in errors if file not in error or "backup" not in error
    ]
    register.write_bytes(backup)
    with closing(Enroller(service.settings)) as service.enroller:
        assert service.enroll("d-2").certificate.serial != first


async def test_coordinator_with_an_unknown_field_in_its_quarantine_keeps_running_and_says_why(tmp_path: Path) -> None:
    async with running(tmp_path / "fleet", **FLEET) as fleet:
        await fleet.ask(Command.ROUND_STATUS)
        await fleet.kill(COORDINATOR_ID)
        newer = with_limit(codec.encode(Quarantine()))
        with (
            closing(sqlite3.connect(fleet.directory.role(COORDINATOR_ID) / "state/coordinator.db")) as database,
            database,
        ):
            database.execute("INSERT OR REPLACE INTO documents VALUES (?, ?)", (QUARANTINE_DOCUMENT, newer))
        config = fleet.directory.config(COORDINATOR_ID)
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "fleetfed.cli", "coordinator", "run", "--config", config
        )
        try:
            await eventually(lambda: "Quarantine.limit" in fleet.directory.status(COORDINATOR_ID)["not_ready_reason"])
        finally:
            process.terminate()
        assert await process.wait() == 0
