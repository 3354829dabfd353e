"""Covers that a rollback lasts: it holds automatic releases, and every later release carries it."""

from __future__ import annotations

from pathlib import Path

import pytest
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.scripted_gateway import ScriptedGateway
from hypothesis import given
from hypothesis import strategies as st

from fleetfed.cloud_coordinator.coordinator.config import ReleaseConfig, StorageConfig
from fleetfed.cloud_coordinator.coordinator.release import rules
from fleetfed.cloud_coordinator.coordinator.release.log import ReleaseLog, ReleaseStage
from fleetfed.shared.wire import codec, limits
from fleetfed.shared.wire.messages import Command
from fleetfed.shared.wire.topics import Verb
from tests.cloud_coordinator.coordinator.release.test_log import promoted, release
from tests.cloud_coordinator.coordinator.release.test_log import rolled_back as withdrawn_from
from tests.cloud_coordinator.coordinator.releasing import named, started
from tests.cloud_coordinator.coordinator.round.test_guard import ScriptedEvaluator, judged_by, rounds


async def rolled_back(directory: Path) -> tuple[World, ScriptedGateway]:
    """Release version 2, and roll it back to version 1."""
    world, north = await started(directory, every=1)
    await improve(world, north)
    assert named(world) == [2]
    assert "version 2 was rolled back" in (await world.ask(Command.RELEASE_ROLLBACK)).result["rollback_hold"]
    return world, north


async def improve(world: World, north: ScriptedGateway) -> None:
    judged_by(world, ScriptedEvaluator(0.9))
    await rounds(world, north, 1)


async def waits(world: World) -> list[str]:
    return list((await world.ask(Command.RELEASE_LIST)).result.get("waits", ()))


async def hold_warnings(world: World) -> list[str]:
    return [each for each in (await world.ask(Command.ROUND_STATUS)).result["warnings"] if "are held" in each]


@pytest.mark.long
async def test_descendant_of_a_withdrawn_release_is_not_released(tmp_path: Path) -> None:
    world, north = await rolled_back(tmp_path)
    await world.restart()
    await world.join(north)
    assert not (await world.ask(Command.RELEASE_HOLD, held=0)).result["held"]
    await improve(world, north)
    assert (world.manifest().version, named(world)) == (3, [1])
    (warning,) = await hold_warnings(world)
    assert "`fleetfed model rollback 1`" in warning
    assert "`fleetfed release promote VERSION`" in warning
    await world.close()


@pytest.mark.long_cases
@pytest.mark.parametrize("held", [0, 1])
@pytest.mark.parametrize(("command", "version"), [(Command.MODEL_ROLLBACK, 1), (Command.RELEASE_PROMOTE, 3)])
async def test_operator_ends_only_the_rollbacks_hold(tmp_path: Path, command: Command, version: int, held: int) -> None:
    world, north = await rolled_back(tmp_path)
    await improve(world, north)
    await world.ask(Command.RELEASE_HOLD, held=held)
    assert not (await world.ask(command, version=version)).error
    assert await waits(world) == ["hold"] * held
    await improve(world, north)
    assert named(world) == [version if held else world.manifest().version]
    assert world.manifest().releases[0].withdrawn == (2,)
    await world.close()


@pytest.mark.long
async def test_rollback_holds_nothing_if_training_has_already_returned(tmp_path: Path) -> None:
    world, north = await started(tmp_path, every=1)
    await improve(world, north)
    world.coordinator.versions.evaluator = None
    assert not (await world.ask(Command.MODEL_ROLLBACK, version=1)).error
    assert not (await world.ask(Command.RELEASE_ROLLBACK)).error
    assert "withdrawn" not in await waits(world)
    await world.close()


@pytest.mark.long
async def test_canary_of_a_withdrawn_line_goes_to_all_devices_only_by_a_promotion(tmp_path: Path) -> None:
    world, north = await rolled_back(tmp_path)
    await improve(world, north)
    await world.ask(Command.RELEASE_PROMOTE, version=3, site="north")
    await world.hear("north", Verb.DEVICES, north.listed(now=world.clock.now, release=3))
    await world.pass_time(7_200_000)
    assert (named(world), await waits(world)) == ([3, 1], ["withdrawn"])
    await world.ask(Command.RELEASE_PROMOTE)
    assert (named(world), await waits(world)) == ([3], [])
    await world.close()


@pytest.mark.long
async def test_promotion_of_an_older_version_holds_the_descendants_of_the_newer_one(tmp_path: Path) -> None:
    world, north = await started(tmp_path, every=1)
    await improve(world, north)
    await world.ask(Command.RELEASE_PROMOTE, version=1)
    await improve(world, north)
    assert (named(world), await waits(world)) == ([1], ["withdrawn"])
    await world.close()


@pytest.mark.long
async def test_rollbacks_reach_the_last_five_releases_and_a_promotion_reaches_version_one(tmp_path: Path) -> None:
    world = World(tmp_path, autostart=False, release=ReleaseConfig(every=1), storage=StorageConfig(keep_versions=2))
    north = ScriptedGateway(world.fleet, "north", ["a", "b", "c"])
    await world.join(north)
    judged_by(world, ScriptedEvaluator(*[0.9] * 9))
    await rounds(world, north, 9)
    for version in (9, 8, 7, 6):
        assert not (await world.ask(Command.RELEASE_ROLLBACK)).error
        await world.restart()
        assert named(world) == [version]
    assert "no longer kept" in (await world.ask(Command.RELEASE_ROLLBACK)).detail
    assert named(world) == [6]
    assert not (await world.ask(Command.RELEASE_PROMOTE, version=1)).error
    assert named(world) == [1]
    await world.close()


def test_automatic_rollback_of_a_canary_holds_nothing_and_lists_nothing() -> None:
    log = ReleaseLog().add(release(1), now=1).add(release(2, fraction=0.1), now=2)
    log = log.end_canary(ReleaseStage.WORSE, "held back", 3)
    assert (rules.holds(log), log.named[0].withdrawn) == ([], ())


def test_only_a_promotion_for_all_devices_unlists_a_version() -> None:
    log = withdrawn_from(ReleaseLog().add(release(1), now=1).add(release(2), now=2), 3)
    log = log.add(release(2, fraction=0.1), now=4)
    assert [each.withdrawn for each in log.named] == [(), (2,)]
    assert log.end_canary(ReleaseStage.SKIPPED, "", 5).add(release(3), now=6).named[0].withdrawn == (2,)
    assert promoted(log, 5).add(release(3), now=6).named[0].withdrawn == ()


def test_no_rollback_after_a_restore_returns_to_a_version_that_was_withdrawn_meanwhile() -> None:
    backup = ReleaseLog().add(release(1), now=1).add(release(2), now=2)
    fleet = withdrawn_from(backup, 3).add(release(3), now=4)
    restored = backup.adopt(fleet.named)
    assert restored.named == fleet.named
    assert withdrawn_from(restored, 5).named[0].version == 1


def test_version_that_was_promoted_again_after_the_backup_stays_unlisted() -> None:
    backup = ReleaseLog().add(release(1), now=1)
    for version in (2, 3):
        backup = withdrawn_from(backup.add(release(version), now=2), 3)
    fleet = backup.add(release(2), now=10).add(release(4), now=11)
    restored = backup.adopt(fleet.named)
    assert restored.named == fleet.named
    assert restored.add(release(5), now=12).named[0].withdrawn == (3,)
    assert withdrawn_from(restored, 12).named[0].version == 1


def test_rollback_after_a_restore_stays_listed_when_the_fleets_earlier_release_arrives() -> None:
    backup = ReleaseLog().add(release(1), now=1).add(release(2), now=2)
    fleet = backup.add(release(3), now=3)
    assert withdrawn_from(backup, 4).adopt(fleet.named).named[0].withdrawn == (2,)


STEPS = st.lists(st.sampled_from(["release", "canary", "promote", "withdraw", "older"]), max_size=40)


@pytest.mark.long
@given(STEPS, st.sampled_from([0, limits.MAX_WITHDRAWN_VERSIONS + 30]))
def test_active_release_rolls_back_every_withdrawn_version(steps: list[str], earlier: int) -> None:
    log, withdrawn = ReleaseLog().add(release(1), now=1), set()
    for version, step in enumerate([*["release", "withdraw"] * earlier, *steps], start=2):
        active = log.named[-1].version
        if step in ("release", "canary"):
            log = log.add(release(version, fraction=0.1 if step == "canary" else 1.0), now=1)
        elif step == "promote" and len(log.named) == 2:
            log = promoted(log, 1)
        elif step == "older" and active > 1:
            withdrawn.update(each.version for each in log.named)
            log = rules.promote(log, release(active - 1), 1)
        elif step == "withdraw" and log.rollback_target:
            withdrawn.add(log.named[0].version)
            log = withdrawn_from(log, 1)
        withdrawn.discard(log.named[-1].version)
    assert all(map(log.named[-1].rolls_back, withdrawn))
    assert not log.named[-1].rolls_back(log.named[-1].version)
    assert codec.decode(ReleaseLog, codec.encode(log), limit=1 << 20) == log


def test_rollback_leaves_a_version_that_was_released_twice() -> None:
    log = ReleaseLog().add(release(1), now=1).add(release(2), now=2).add(release(2), now=3)
    assert [each.version for each in log.needed] == [2, 1]
    log = withdrawn_from(log, 4)
    assert (log.named[0].version, log.named[0].withdrawn) == (1, (2,))
    assert log.rollback_target is None
