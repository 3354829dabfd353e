"""Rounds that a restore has lost still count against the privacy budget."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.coordinator_harness import World, plain_rounds
from fleetfed_testing.signed_fleet import T0

from fleetfed.cloud_coordinator.coordinator.recovery.backup import write_backup
from fleetfed.cloud_coordinator.coordinator.recovery.objects import assemble
from fleetfed.cloud_coordinator.coordinator.settings.privacy import CoordinatorNoise
from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.shared.wire.messages import Command
from fleetfed.shared.wire.topics import Broadcast
from tests.cloud_coordinator.coordinator.recovery.restored import Start, returns, train


def retained(world: World, what: Broadcast) -> bytes:
    return world.sent.retained[world.topics.broadcast(what)]


def private() -> RoundConfig:
    privacy = CoordinatorNoise(epsilon=8.0, noise_multiplier=9.0, participations=20)
    return plain_rounds(privacy=privacy)


@pytest.mark.slow
@pytest.mark.parametrize("knows_settings", [True, False])
async def test_lost_rounds_are_fully_charged_to_the_privacy_budget(start: Start, knows_settings: bool) -> None:
    fleet = start("fleet", rounds=replace(private(), rounds=4))
    await train(fleet, 4)
    restored = start("restored", rounds=private() if knows_settings else None, autostart=False)
    shutil.copytree(fleet.config.state / "blobs", restored.config.state / "blobs", dirs_exist_ok=True)
    await returns(restored, Broadcast.PLAN, retained(fleet, Broadcast.PLAN))
    source, signed = assemble(fleet.manifest(), restored.coordinator.context.blobs), retained(fleet, Broadcast.MODEL)
    await restored.coordinator.adoption.adopt(source, version=5, signed=signed)
    spent, charged = (each.coordinator.privacy.account().epsilon(1e-5) for each in (fleet, restored))
    assert 0 < spent <= charged < 1.01 * spent


async def catch_up(restored: World, fleet: World, order: tuple[Broadcast, ...]) -> None:
    shutil.copytree(fleet.config.state / "blobs", restored.config.state / "blobs", dirs_exist_ok=True)
    manifest = fleet.manifest()
    for what in order:
        if what is Broadcast.PLAN:
            await returns(restored, what, retained(fleet, what))
        else:
            source = assemble(manifest, restored.coordinator.context.blobs)
            await restored.coordinator.adoption.adopt(source, version=manifest.version, signed=retained(fleet, what))


@pytest.mark.long
@pytest.mark.parametrize("order", [(Broadcast.PLAN, Broadcast.MODEL), (Broadcast.MODEL, Broadcast.PLAN)])
@pytest.mark.parametrize(("settings", "uncovered"), [({"rounds": 1}, 0), ({}, 0), ({"privacy": False}, 2)])
async def test_restored_coordinator_counts_the_lost_rounds_without_noise(
    start: Start, order: tuple[Broadcast, ...], settings: dict[str, Any], uncovered: int
) -> None:
    fleet = start("fleet", rounds=replace(private(), rounds=2))
    await train(fleet, 2)
    await fleet.ask(Command.ROUND_START, **settings)
    await train(fleet, 1)
    restored = start("restored", rounds=private(), autostart=False)
    await catch_up(restored, fleet, order)
    statement = (await restored.ask(Command.ROUND_STATUS)).result["privacy"]
    assert statement["rounds_without_privacy"] == uncovered
    assert statement["rounds"] == fleet.coordinator.machine.last_round - uncovered
    assert (statement["epsilon"] is None) == bool(uncovered)


@pytest.mark.long
async def test_pause_after_a_catch_up_is_marked_until_rounds_resume(start: Start) -> None:
    fleet = start("fleet", rounds=replace(private(), rounds=2))
    await train(fleet, 2)
    restored = start("restored", rounds=private(), autostart=False)
    await catch_up(restored, fleet, (Broadcast.PLAN, Broadcast.MODEL))
    await restored.ask(Command.ROUND_PAUSE)
    await restored.restart()
    assert restored.coordinator.machine.run.caught_up
    await restored.ask(Command.ROUND_RESUME)
    assert not restored.coordinator.machine.run.caught_up


async def test_backup_from_before_a_private_run_opens_no_round_without_noise(start: Start) -> None:
    fleet = start("fleet", rounds=replace(private(), rounds=2))
    await train(fleet, 2)
    restored = start("restored", autostart=False)
    await catch_up(restored, fleet, (Broadcast.PLAN, Broadcast.MODEL))
    for command in (Command.ROUND_START, Command.ROUND_RESUME, Command.ROUND_EVALUATE):
        assert "privacy=none" in (await restored.ask(command)).detail


@pytest.mark.slow
async def test_a_backup_during_a_dp_round_omits_the_secret_of_its_noise(start: Start, tmp_path: Path) -> None:
    fleet = start("fleet", rounds=private())
    # A predictable secret is mostly zeros, which a database page may contain by chance.
    fleet.fleet.predictable = False
    await train(fleet, 2)
    secret = fleet.store.seal(3)
    write_backup(fleet.config, tmp_path / "fleet.tar", now=T0)
    assert secret
    assert secret not in (tmp_path / "fleet.tar").read_bytes()


@pytest.mark.long_cases
@pytest.mark.parametrize("has_manifest", [True, False])
async def test_a_new_database_that_catches_up_releases_nothing_new(start: Start, has_manifest: bool) -> None:
    fleet, new = start("fleet", rounds=plain_rounds(weight_cap=50, rounds=2)), start("new", autostart=False)
    await train(fleet, 2)
    new.coordinator.context.blobs.put(*map(fleet.coordinator.context.blobs.get, fleet.store.references()))
    signed = retained(fleet, Broadcast.MODEL) if has_manifest else b""
    await new.coordinator.adoption.adopt(
        assemble(fleet.manifest(), new.coordinator.context.blobs), version=3, signed=signed
    )
    assert new.manifest().releases == (fleet.manifest().releases if has_manifest else ())
    assert (await new.ask(Command.RELEASE_ROLLBACK)).error == "nothing_before"


async def test_hold_of_a_rollback_after_the_backup_ends_with_the_command_that_the_status_names(start: Start) -> None:
    fleet, new = start("fleet", rounds=plain_rounds(weight_cap=50, rounds=3)), start("new", autostart=False)
    await fleet.ask(Command.RELEASE_HOLD)
    await train(fleet, 3)
    await fleet.ask(Command.RELEASE_HOLD, held=0)
    for version in (2, 4):
        await fleet.ask(Command.RELEASE_PROMOTE, version=version)
    await fleet.ask(Command.RELEASE_ROLLBACK)
    await fleet.pass_time(1_000)
    blobs = new.coordinator.context.blobs
    blobs.put(*map(fleet.coordinator.context.blobs.get, fleet.store.references()))
    await new.coordinator.adoption.adopt(
        assemble(fleet.manifest(), blobs), version=4, signed=retained(fleet, Broadcast.MODEL)
    )
    await new.coordinator.adoption.adopt_decisions(
        replace(fleet.coordinator.shared.decisions.current, quarantined=("a",))
    )
    assert "`fleetfed model rollback 2`" in (await new.ask(Command.RELEASE_LIST)).result["rollback_hold"]
    assert not (await new.ask(Command.MODEL_ROLLBACK, version=2)).error
    assert new.manifest().sha256 == fleet.store.version(2).sha256
    assert not new.coordinator.registry.releases.withdrawn_ancestor()
    assert new.coordinator.registry.releases.continues_release(new.coordinator.versions.latest)
    # Only a quarantine without an operator is reported as automatic.
    assert new.coordinator.shared.decisions.quarantine.devices["a"].by
