"""Covers that an operator's decisions outlast a restart, a takeover and a restore."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from fleetfed_testing.coordinator_harness import World, plain_rounds
from fleetfed_testing.postgresql import PostgreSQL
from fleetfed_testing.scripted_gateway import ScriptedGateway
from fleetfed_testing.signed_fleet import T0

from fleetfed.cloud_coordinator.coordinator.config import StorageConfig
from fleetfed.cloud_coordinator.coordinator.recovery.backup import restore_backup, write_backup
from fleetfed.cloud_coordinator.coordinator.release.log import ReleaseLog
from fleetfed.cloud_coordinator.coordinator.settings.database_url import sqlite_url
from fleetfed.cloud_coordinator.coordinator.storage.task_names import added_tasks
from fleetfed.shared.control.states import State
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.policy import UNRESTRICTED_POLICY
from fleetfed.shared.version import software_version
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.decisions import Decisions, Holds
from fleetfed.shared.wire.envelope import MessageKind
from fleetfed.shared.wire.messages import Command, MemberState, Presence
from fleetfed.shared.wire.sites import SiteList, SitePlace
from fleetfed.shared.wire.topics import Broadcast, MemberKind, Verb
from tests.cloud_coordinator.coordinator.control.test_json_requests import START, allow, send
from tests.cloud_coordinator.coordinator.publishing.test_trust import Trusting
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


@pytest.mark.long
async def test_settings_pause_and_json_permissions_outlast_a_restart_and_a_takeover(start: Start, fleet: World) -> None:
    await allow(fleet)
    await decide(fleet, Command.ROUND_START, rounds=7, aggregation={"weight_cap": 20})
    await decide(fleet, Command.ROUND_PAUSE)
    await decide(fleet, Command.ROUND_ABORT)
    await fleet.restart()
    run = fleet.coordinator.machine.run
    assert (fleet.state(), run.config.rounds, run.config.aggregation.weight_cap) == (State.PAUSED, 7, 20)
    await fleet.close()
    standby = start("standby", storage=fleet.config.storage)
    assert (standby.state(), standby.coordinator.machine.run) == (State.PAUSED, run)
    assert (await send(standby, START))["ok"]
    await decide(standby, Command.JSON_DENY, id="bot")
    await standby.close()
    fleet.open()
    assert (await send(fleet, START | {"id": "2"}))["error"] == "not_allowed"


@pytest.mark.long
async def test_restore_runs_no_round_with_outdated_settings_until_an_operator_resumes(fleet: World) -> None:
    record = await decide(fleet, Command.ROUND_START, rounds=7, aggregation={"weight_cap": 20})
    await restore(fleet)
    await returns(fleet, Broadcast.DECISIONS, record)
    await train(fleet, 0)
    assert fleet.state() is State.PAUSED
    assert "round settings since the backup are lost" in fleet.coordinator.status.current().waiting_for
    assert fleet.coordinator.machine.run.config == fleet.config.rounds


@pytest.mark.slow
async def test_standby_has_the_policy_and_the_revocations_without_the_fleets_help(tmp_path: Path) -> None:
    with closing(PostgreSQL()) as server:
        storage = StorageConfig(database=server.new_database(), blobs=f"file://{tmp_path}/bucket")
        trusting = Trusting(tmp_path / "active", storage=storage)
        active = trusting.world
        trusting.owners.policy = replace(UNRESTRICTED_POLICY, version=7)
        trusting.owners.next("targets")
        await decide(active, Command.KEYS_REVOKE, revocations=active.fleet.revocations(2, (77,)))
        await decide(active, Command.KEYS_PUBLISH, bundle=trusting.offer())
        await active.close()
        standby = World(tmp_path / "standby", fleet=active.fleet, storage=storage)
        verifier = standby.coordinator.context.verifier
        await standby.close()
    assert (verifier.policy.version, verifier.revocations.serials) == (7, (77,))


@pytest.mark.long
@pytest.mark.parametrize("is_repeated", [False, True])
async def test_rollback_of_the_first_canary_outlasts_a_restore(start: Start, tmp_path: Path, is_repeated: bool) -> None:
    world = start("fleet", autostart=False)
    world.coordinator.registry.change_releases(ReleaseLog())
    await decide(world, Command.RELEASE_PROMOTE, version=1, percent=10)
    write_backup(world.config, tmp_path / "fleet.tar", now=T0)
    record = await decide(world, Command.RELEASE_ROLLBACK)
    if is_repeated:
        record = await decide(world, Command.RELEASE_PROMOTE, version=1, percent=20)
    manifest = world.sent.retained[world.topics.broadcast(Broadcast.MODEL)]
    await restore(world)
    await returns(world, Broadcast.DECISIONS, record)
    assert not world.manifest().releases
    await returns(world, Broadcast.MODEL, manifest)
    assert bool(world.coordinator.lag.behind) == is_repeated


async def test_database_that_lacks_only_a_pause_opens_no_round(start: Start) -> None:
    paused, copy = start("paused"), start("copy")
    await train(copy, 0)
    assert copy.state() is State.COLLECTING
    await paused.pass_time(5_000)
    await returns(copy, Broadcast.DECISIONS, await decide(paused, Command.ROUND_PAUSE))
    assert copy.state() is State.PAUSED


@pytest.mark.long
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


@pytest.mark.long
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


@pytest.mark.long
async def test_task_that_is_not_running_gets_its_holds_when_it_starts(fleet: World) -> None:
    own, holds = fleet.coordinator.shared.decisions.current, Holds(held=True, rolled_back=4)
    later = replace(own, changes=(*own.changes, own.decided + 1), holds={"removed": holds}, sites=b"corrupt")
    signed = fleet.coordinator.context.signer.sign(MessageKind.DECISIONS, later, now=fleet.clock.now)
    await returns(fleet, Broadcast.DECISIONS, signed.encode())
    await fleet.restart()
    log = fleet.coordinator.shared.decisions
    log.update("removed", ReleaseLog())
    assert (log.pending_holds("removed"), log.pending_holds("")) == (holds, None)
