"""Covers that every decision outlasts a restart, a takeover and a restore, and reaches members that were off."""

from __future__ import annotations

import hashlib
import shutil
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any
from unittest import mock

import pytest
import sqlalchemy

from fleetfed.cloud_coordinator.coordinator.config import StorageConfig
from fleetfed.cloud_coordinator.coordinator.recovery.backup import restore_backup, write_backup
from fleetfed.device.participation import consent
from fleetfed.shared.errors import NotReadyError
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.wire.envelope import MessageKind
from fleetfed.shared.wire.messages import Command
from fleetfed.shared.wire.sites import SiteList, SitePlace
from tests.simulation.network import Move
from tests.simulation.ops import (
    AdvanceTime,
    BrokerCrash,
    ChangePolicy,
    DeliverAll,
    Promote,
    RevokeDevice,
    RollBack,
    StartRound,
    all_train,
)
from tests.simulation.world import DEADLINE, World, world

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")]

SETTLE = (DeliverAll(), AdvanceTime(1_000)) * 3 + (DeliverAll(),)
Step = Callable[[World], object]


def ask(command: Command, **arguments: Any) -> Step:
    return lambda fleet: fleet.ask(command, **arguments)


def place_sites(fleet: World) -> None:
    sites = SiteList(version=9, sites=(SitePlace(site="s-9", parent="_", gateway="g-9", serial=9),))
    signed = fleet.fleet.signer("authority", Role.AUTHORITY, "_").sign(MessageKind.SITES, sites, now=fleet.loop.now)
    fleet.ask(Command.KEYS_SITES, sites=signed.encode())


def publish_model(fleet: World) -> None:
    """Upload the file of version 2, which is within the policy's limit on weight changes."""
    context = fleet.coordinator.coordinator.context
    version = context.store.version(2)
    parts = {"model": context.blobs.get(version.file), "card": context.blobs.get(version.card)}
    for name, data in parts.items():
        fleet.ask(Command.MODEL_UPLOAD, name=name, size=len(data), offset=0, data=data)
    fleet.ask(Command.MODEL_PUBLISH, upload=hashlib.sha256(b"".join(parts.values())).hexdigest())


DECISIONS: dict[str, Step] = {
    "quarantine": ask(Command.FLEET_QUARANTINE, id="d-1"),
    "unquarantine": ask(Command.FLEET_UNQUARANTINE, id="d-5"),
    "withdrawal": ask(Command.FLEET_WITHDRAW, id="d-1"),
    "revocation": lambda fleet: fleet.run([RevokeDevice(1)]),
    "policy": lambda fleet: fleet.run([ChangePolicy()]),
    "sites": place_sites,
    "hold": ask(Command.RELEASE_HOLD),
    "promotion": lambda fleet: fleet.run([Promote(3)]),
    "canary": ask(Command.RELEASE_PROMOTE, version=3, site="s-1"),
    "release rollback": lambda fleet: fleet.run([RollBack()]),
    "model rollback": ask(Command.MODEL_ROLLBACK, version=1),
    "published model": publish_model,
    "added task": ask(Command.TASK_ADD, name="camera"),
    "removed task": ask(Command.TASK_REMOVE, name="scale"),
    "owner's pause": lambda fleet: consent.pause(fleet.devices["d-1"].config.consent_file),
}
CONTRIBUTORS = {
    "unquarantine": {"d-1", "d-2", "d-3", "d-4", "d-5"},
    **{name: {"d-2", "d-3", "d-4"} for name in ("quarantine", "withdrawal", "revocation", "owner's pause")},
}
"""Who is in the next round's sum, after the decisions that change that."""
KEEP_RELEASES = {"hold", "canary", "release rollback", "model rollback", "published model"}


def restart(fleet: World) -> None:
    fleet.coordinator.crash()
    fleet.coordinator.start()


def take_over(fleet: World) -> None:
    """Start on another disk, with only the database and the objects. The broker has lost its messages too."""
    process = fleet.coordinator
    process.crash()
    fleet.run([BrokerCrash(0, lose=True)])
    storage = StorageConfig(database=process.config.database_url)
    shutil.copytree(process.config.state / "blobs", fleet.root / "standby" / "blobs")
    process.config = replace(process.config, state=fleet.root / "standby", storage=storage)
    process.start()


def restore(fleet: World, *, loses_broker: bool = False) -> None:
    """Restore the backup on an empty disk."""
    process = fleet.coordinator
    process.crash()
    if loses_broker:
        fleet.run([BrokerCrash(0, lose=True)])
    shutil.rmtree(process.config.state)
    restore_backup(process.config, fleet.root / "fleet.tar", now=fleet.loop.now)
    process.start()


HISTORIES: dict[str, tuple[Step, ...]] = {
    "restart, takeover, restore": (restart, take_over, restore),
    "restore from gateways": (partial(restore, loses_broker=True),),
}


def run_round(fleet: World) -> set[str]:
    """Return the devices in the sum of one more round."""
    fleet.run([StartRound(), *SETTLE, *all_train(fleet.setting), *SETTLE, AdvanceTime(DEADLINE), *SETTLE])
    total = fleet.sums[fleet.coordinator.machine.last_round]
    return {f"d-{index + 1}" for index, value in enumerate(total.values) if value}


@pytest.fixture
def fleet() -> Iterator[World]:
    """A fleet with three versions, a release before its current one, a quarantine, a named task and a backup."""
    create_engine = sqlalchemy.create_engine
    # The simulation's shared engine serves one database at a time, but backups and named tasks open more.
    with world() as made, mock.patch.object(sqlalchemy, "create_engine", create_engine):
        made.ask(Command.RELEASE_HOLD)
        for _ in range(2):
            run_round(made)
        made.run([Promote(1), *SETTLE, Promote(2), *SETTLE])
        made.ask(Command.RELEASE_HOLD, held=0)
        made.ask(Command.FLEET_QUARANTINE, id="d-5")
        made.run(SETTLE)
        made.ask(Command.TASK_ADD, name="scale")
        made.run(SETTLE)
        write_backup(made.coordinator.config, made.root / "fleet.tar", now=made.loop.now)
        yield made


def facts(fleet: World) -> dict[str, Any]:
    """Return what the coordinator and its members believe to be decided."""
    coordinator = fleet.coordinator.coordinator
    log, verifier = coordinator.registry.releases, coordinator.context.verifier
    files = {name: device.config.consent_file for name, device in fleet.devices.items()}
    return {
        "quarantined": {device: entry.withdrawn for device, entry in coordinator.quarantine.devices.items()},
        "recorded": sorted(device.id for device in coordinator.context.store.devices()),
        "holds": (log.held, log.rolled_back, log.restarted),
        "releases": [(release.version, release.withdrawn) for release in log.named],
        "model": coordinator.versions.latest.sha256,
        "sites": coordinator.shared.sites.current,
        "trust": (verifier.policy.version, verifier.revocations.serials),
        "tasks": fleet.coordinator.runtime.task_names,
        "gateways' tasks": {process.gateway.task_names for process in fleet.gateways.values()},
        "paused": {name: consent.pause_reason(file, required=False, now=0) for name, file in files.items()},
    }


def decide_while_all_are_off(fleet: World, decision: str) -> None:
    members = [*fleet.gateways.values(), *fleet.devices.values()]
    for member in members:
        member.crash()
    fleet.run(SETTLE)
    DECISIONS[decision](fleet)
    fleet.run(SETTLE)
    for member in members:
        member.start()
    fleet.run(SETTLE)


@pytest.mark.parametrize("history", HISTORIES)
@pytest.mark.parametrize("decision", DECISIONS)
def test_decision_that_all_members_missed_reaches_them_and_outlasts(fleet: World, decision: str, history: str) -> None:
    before = facts(fleet)
    decide_while_all_are_off(fleet, decision)
    decided = facts(fleet)
    assert decided != before
    assert decided["gateways' tasks"] == {decided["tasks"]}
    for event in HISTORIES[history]:
        event(fleet)
        fleet.run([*SETTLE, *SETTLE])
        assert facts(fleet) == decided, event
    assert run_round(fleet) == CONTRIBUTORS.get(decision, {"d-1", "d-2", "d-3", "d-4"})
    # Such a round brings a new release, unless a decision prevents it.
    if decision != "promotion":
        assert (facts(fleet)["releases"] == decided["releases"]) == (decision in KEEP_RELEASES)
    if decision == "canary":
        # The last checks expect one release, and no round ends a trial.
        fleet.run([Promote(3)])
    fleet.finish()


def deliver(fleet: World, *, chunks: bool) -> None:
    """Deliver either the chunks that are on their way to the coordinator, or everything else."""

    def is_chunk(move: Move) -> bool:
        return len(move) == 3 and move[1].session.name == "c-main" and "/blob/" in move[2][1]

    while move := next((each for each in fleet.moves() if is_chunk(each) == chunks), None):
        move[0](*move[1:])
        fleet.settle()


def pass_time_without_chunks(fleet: World, seconds: int) -> None:
    for _ in range(seconds):
        deliver(fleet, chunks=False)
        fleet.pass_time(1_000)


def restore_on_demand(fleet: World) -> None:
    """Restore a backup that lacks version 4, and start with ``--once --wait 4``."""
    run_round(fleet)
    fleet.coordinator.wait = 4
    restore(fleet)


def test_on_demand_coordinator_finishes_a_catch_up_that_takes_longer_than_its_wait(fleet: World) -> None:
    restore_on_demand(fleet)
    started = fleet.loop.now
    while fleet.coordinator.coordinator.lag.behind:
        pass_time_without_chunks(fleet, 3)
        deliver(fleet, chunks=True)
    assert fleet.loop.now - started > 2 * 4_000
    assert fleet.coordinator.coordinator.versions.latest_number == 5


def test_on_demand_coordinator_gives_up_on_a_catch_up_without_progress(fleet: World) -> None:
    restore_on_demand(fleet)
    with pytest.raises(ExceptionGroup) as caught:
        pass_time_without_chunks(fleet, 5)
    assert caught.group_contains(NotReadyError, match="waits for the fleet's version 4")
