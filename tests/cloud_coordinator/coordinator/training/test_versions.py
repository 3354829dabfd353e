"""Versions are made within the policy, from rounds and from files."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.scripted_gateway import ScriptedGateway
from fleetfed_testing.small_models import write_model

from fleetfed.shared.trust.policy import UNRESTRICTED_POLICY
from fleetfed.shared.wire.messages import Command


@pytest.mark.long
async def test_a_step_that_devices_would_reject_is_scaled_down(world: World, north: ScriptedGateway) -> None:
    await world.ask(Command.ROUND_START)
    await world.run_round(north)
    step = (await world.ask(Command.MODEL_LIST, limit=1)).result["versions"][0]["metrics"]["step"]
    manifest = world.manifest()
    world.coordinator.context.verifier.policy = replace(UNRESTRICTED_POLICY, version=1, largest_step=step / 100)
    await world.run_round(north, seed=7)
    assert world.manifest().version == manifest.version + 1
    assert step / 200 < world.manifest().metrics["step"] <= step / 100
    assert "largest_step" in str((await world.ask(Command.ROUND_STATUS)).result["warnings"])
    world.coordinator.context.verifier.policy = replace(UNRESTRICTED_POLICY, version=2)
    await world.run_round(north, seed=8)
    assert "largest_step" not in str((await world.ask(Command.ROUND_STATUS)).result["warnings"])


@pytest.mark.long
async def test_a_model_file_that_has_changed_since_the_first_start_is_reported(world: World) -> None:
    assert (await world.ask(Command.ROUND_STATUS)).result["warnings"] == []
    file = world.config.model.file if world.config.model else Path()
    write_model(file.parent, seed=2)
    await world.restart()
    (warning,) = (await world.ask(Command.ROUND_STATUS)).result["warnings"]
    assert f"`fleetfed model publish {file}`" in warning
    await world.publish(file)
    await world.ask(Command.RELEASE_PROMOTE, version=2)
    assert (await world.ask(Command.ROUND_STATUS)).result["warnings"] == []


@pytest.mark.long
async def test_first_file_may_judge_and_a_later_version_only_if_it_fits(world: World, north: ScriptedGateway) -> None:
    assert [release.may_judge for release in world.manifest().releases] == [True]
    await world.ask(Command.ROUND_START, rounds=1)
    await world.run_round(north)
    versions = world.coordinator.versions
    for accuracy, fits in ((0.5, False), (0.9, True)):
        assert versions.release_of(replace(versions.latest, metrics={"holdout_accuracy": accuracy})).may_judge is fits
