"""Covers that an operator's decisions outlast a restart, a takeover and a restore."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
from fleetfed_testing.coordinator_harness import World, plain_rounds
from fleetfed_testing.scripted_gateway import ScriptedGateway
from fleetfed_testing.signed_fleet import T0

from fleetfed.cloud_coordinator.coordinator.config import StorageConfig
from fleetfed.cloud_coordinator.coordinator.recovery.backup import restore_backup, write_backup
from fleetfed.cloud_coordinator.coordinator.release.log import ReleaseLog
from fleetfed.cloud_coordinator.coordinator.settings.database_url import sqlite_url
from fleetfed.cloud_coordinator.coordinator.storage.task_names import added_tasks
from fleetfed.shared.control.states import State
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.version import software_version
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.decisions import Decisions, Holds
from fleetfed.shared.wire.envelope import MessageKind
from fleetfed.shared.wire.messages import Command, MemberState, Presence
from fleetfed.shared.wire.sites import SiteList, SitePlace
from fleetfed.shared.wire.topics import Broadcast, MemberKind, Verb
from tests.cloud_coordinator.coordinator.recovery.restored import Start, returns, train


@pytest.fixture
async def fleet(start: Start, tmp_path: Path) -> World:
    """A coordinator after one round, with a quarantined device, an added task and a backup."""
    storage = StorageConfig(database=sqlite_url(tmp_path / "shared.db"), blobs=f"file://{tmp_path}/bucket")
    world = start("fleet", rounds=plain_rounds(weight_cap=50, rounds=1), storage=storage)
    await train(world, 1)
    await decide(world, Command.RELEASE_PROMOTE, version=2)
    await decide(world, Command.FLEET_QUARANTINE, id="pardoned")
    await decide(world, Command.TASK_ADD, name="removed")
    write_backup(world.config, tmp_path / "fleet.tar", now=T0)
    return world


async def decide(world: World, command: Command, **arguments) -> bytes:
    """Give a command, and return the record that is retained after it."""
    assert not (await world.ask(command, **arguments)).error
    await world.pass_time(1_000)
    return world.sent.retained[world.topics.broadcast(Broadcast.DECISIONS)]


async def restore(world: World) -> None:
    await world.close()
    restore_backup(world.config, world.directory.parent / "fleet.tar", now=world.clock.now)
    world.open()
    await world.pass_time(1_000)


def facts(world: World) -> dict:
    coordinator = world.coordinator
    log = coordinator.registry.releases
    return {
        "quarantined": {device: entry.withdrawn for device, entry in coordinator.quarantine.devices.items()},
        "recorded": [device.id for device in world.store.devices()],
        "holds": (log.held, log.rolled_back, log.restarted),
        "tasks": added_tasks(world.store),
        "sites": coordinator.shared.sites.current,
    }


def site_list(world: World) -> bytes:
    sites = SiteList(version=9, sites=(SitePlace(site="south", parent="_", gateway="g-south", serial=9),))
    return world.fleet.signer("authority", Role.AUTHORITY, "_").sign(MessageKind.SITES, sites, now=T0).encode()


@pytest.mark.parametrize(
    ("command", "arguments"),
    [
        (Command.FLEET_QUARANTINE, {"id": "a"}),
        (Command.FLEET_UNQUARANTINE, {"id": "pardoned"}),
        (Command.FLEET_WITHDRAW, {"id": "a"}),
        (Command.RELEASE_HOLD, {}),
        (Command.RELEASE_ROLLBACK, {}),
        (Command.MODEL_ROLLBACK, {"version": 1}),
        (Command.TASK_ADD, {"name": "camera"}),
        (Command.TASK_REMOVE, {"name": "removed"}),
        (Command.KEYS_SITES, None),
    ],
)
async def test_decision_outlasts_a_restart_a_takeover_and_a_restore(
    start: Start, fleet: World, command: Command, arguments: dict
) -> None:
    before = facts(fleet)
    record = await decide(fleet, command, **({"sites": site_list(fleet)} if arguments is None else arguments))
    decided = facts(fleet)
    assert decided != before
    await fleet.restart()
    assert not (await returns(fleet, Broadcast.DECISIONS, record)).report
    assert facts(fleet) == decided
    await fleet.close()
    standby = start("standby", storage=fleet.config.storage, autostart=False)
    assert not (await returns(standby, Broadcast.DECISIONS, record)).report
    assert facts(standby) == decided
    await standby.close()
    await restore(fleet)
    assert facts(fleet) == before
    assert (await returns(fleet, Broadcast.DECISIONS, record)).report
    await fleet.restart()
    assert facts(fleet) == decided
    assert not (await returns(fleet, Broadcast.DECISIONS, record)).report


async def test_database_that_lacks_only_a_pause_opens_no_round(start: Start) -> None:
    paused, copy = start("paused"), start("copy")
    await train(copy, 0)
    assert copy.state() is State.COLLECTING
    await paused.pass_time(5_000)
    await returns(copy, Broadcast.DECISIONS, await decide(paused, Command.ROUND_PAUSE))
    assert copy.state() is State.PAUSED


async def test_decisions_before_and_after_a_restore_both_last(fleet: World) -> None:
    await decide(fleet, Command.RELEASE_HOLD)
    record = await decide(fleet, Command.FLEET_WITHDRAW, id="a")
    await restore(fleet)
    for _ in range(3):
        await decide(fleet, Command.RELEASE_HOLD, held=0)
    await decide(fleet, Command.FLEET_QUARANTINE, id="b")
    await returns(fleet, Broadcast.DECISIONS, record)
    assert facts(fleet)["quarantined"] == {"a": True, "b": False, "pardoned": False}
    assert fleet.coordinator.registry.releases.held
    await decide(fleet, Command.FLEET_UNQUARANTINE, id="a")
    assert not (await returns(fleet, Broadcast.DECISIONS, record)).report


async def test_replayed_or_forged_record_changes_nothing(fleet: World) -> None:
    old = fleet.sent.retained[fleet.topics.broadcast(Broadcast.DECISIONS)]
    await decide(fleet, Command.FLEET_WITHDRAW, id="a")
    decided = facts(fleet)
    empty = Decisions(changes=(2 * T0,))
    forged = [
        fleet.fleet.signer(name, role, "_").sign(MessageKind.DECISIONS, empty, now=T0).encode()
        for name, role in (("north", Role.GATEWAY), ("stolen", Role.COORDINATOR))
    ]
    for record in (old, *forged):
        await returns(fleet, Broadcast.DECISIONS, record)
    assert facts(fleet) == decided


async def test_record_goes_once_to_each_of_the_first_gateways_that_can_keep_it(fleet: World) -> None:
    new = Presence(state=MemberState.READY, session=1, since=T0, software=software_version("gateway"))
    presences = {"a-old": replace(new, software="fleetfed-gateway 0.4.0")} | {f"g-{at}": new for at in range(10)}
    for name, presence in presences.items():
        await fleet.hear(name, Verb.STATE, codec.encode(presence))
    await fleet.pass_time(1_000)
    await fleet.join(ScriptedGateway(fleet.fleet, "south", ["d"]))
    sent = [fleet.sent.on(fleet.topics.down(MemberKind.GATEWAY, name, Verb.DECISIONS)) for name in presences]
    record = fleet.sent.retained[fleet.topics.broadcast(Broadcast.DECISIONS)]
    assert sent == [[], *[[record]] * 8, [], []]


async def test_task_that_is_not_running_gets_its_holds_when_it_starts(fleet: World) -> None:
    own, holds = fleet.coordinator.shared.decisions.current, Holds(held=True, rolled_back=4)
    later = replace(own, changes=(*own.changes, own.decided + 1), holds={"removed": holds}, sites=b"corrupt")
    signed = fleet.coordinator.context.signer.sign(MessageKind.DECISIONS, later, now=fleet.clock.now)
    await returns(fleet, Broadcast.DECISIONS, signed.encode())
    await fleet.restart()
    log = fleet.coordinator.shared.decisions
    log.update("removed", ReleaseLog())
    assert (log.pending_holds("removed"), log.pending_holds("")) == (holds, None)
