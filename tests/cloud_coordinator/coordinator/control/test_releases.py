"""The commands that promote, roll back and hold releases."""

from __future__ import annotations

from pathlib import Path

import pytest
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.shared.wire.messages import Command, MemberState
from fleetfed.shared.wire.topics import Verb
from tests.cloud_coordinator.coordinator.releasing import named, started
from tests.cloud_coordinator.coordinator.round.test_guard import ScriptedEvaluator, judged_by, rounds


@pytest.mark.long
async def test_operator_can_promote_roll_back_and_hold_releases(tmp_path: Path) -> None:
    world, north = await started(tmp_path, every=100)
    judged_by(world, ScriptedEvaluator(0.9, 0.91, 0.92))
    await rounds(world, north, 3)
    assert named(world) == [4], "no round follows: the last version is released"
    assert (await world.ask(Command.RELEASE_PROMOTE)).error == "no_canary"
    assert (await world.ask(Command.RELEASE_PROMOTE, version=9)).error == "no_such_version"
    await world.ask(Command.RELEASE_PROMOTE, version=3, site="north")
    assert named(world) == [3, 4]
    await world.restart()
    assert (await world.ask(Command.RELEASE_PROMOTE)).error == "empty_canary"
    await world.join(north)
    assert "none of its devices has reported receiving it" in (await world.ask(Command.RELEASE_PROMOTE)).detail
    assert named(world) == [3, 4]
    await world.hear("north", Verb.DEVICES, north.listed(now=world.clock.now, release=3))
    await world.ask(Command.RELEASE_PROMOTE)
    assert named(world) == [3]
    result = (await world.ask(Command.RELEASE_ROLLBACK, reason="doors jam")).result
    assert named(world) == [1]
    assert [(row["version"], row["state"]) for row in result["releases"]] == [
        (3, "withdrawn"),
        (4, "withdrawn"),
        (1, "active"),
    ]
    await world.ask(Command.RELEASE_PROMOTE, version=4)
    assert (await world.ask(Command.RELEASE_HOLD)).result["held"]
    judged_by(world, ScriptedEvaluator(0.99))
    await rounds(world, north, 1)
    assert named(world) == [4]
    await world.close()


@pytest.mark.long
async def test_an_unknown_site_is_rejected_only_if_all_gateways_have_listed_their_devices(tmp_path: Path) -> None:
    world, north = await started(tmp_path, every=100)
    await rounds(world, north, 1)
    before = world.manifest()
    answer = await world.ask(Command.RELEASE_PROMOTE, version=2, site="nroth")
    assert (answer.error, answer.detail) == ("no_such_site", "there is no site 'nroth'. Known sites: north")
    assert world.manifest() == before

    await world.restart()
    south = ScriptedGateway(world.fleet, "south", ["d"])
    assert (await world.ask(Command.RELEASE_PROMOTE, version=2, site="east")).error == "", "no gateway has reported"
    await world.join(south)
    assert (await world.ask(Command.RELEASE_PROMOTE, version=2, site="east")).error == "no_such_site"
    assert (await world.ask(Command.RELEASE_PROMOTE, version=2, site="north")).error == "", "it has contributed"
    await world.hear("south", Verb.STATE, south.presence(MemberState.LOST))
    assert (await world.ask(Command.RELEASE_PROMOTE, version=2, site="south")).error == "", "it is only offline"
    await world.hear("north", Verb.DEVICE_COUNT, north.device_count(now=world.clock.now))
    assert (await world.ask(Command.RELEASE_PROMOTE, version=2, site="east")).error == "", "a list is missing"
    await world.close()


@pytest.mark.long
async def test_a_selection_without_a_version_does_not_promote_the_canary(tmp_path: Path) -> None:
    world, north = await started(tmp_path, every=100)
    await rounds(world, north, 1)
    assert (await world.ask(Command.RELEASE_PROMOTE, version=2, percent=10)).error == ""
    before = world.manifest()
    for selection in ({"percent": 50}, {"site": "north"}, {"labels": {"class": "pi3"}}):
        assert (await world.ask(Command.RELEASE_PROMOTE, **selection)).error == "no_version"
    assert world.manifest() == before
    await world.close()
