"""The coordinator derives a DP round's clip from the latest version and from its fleet."""

from __future__ import annotations

import math

import pytest
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.scripted_gateway import ScriptedGateway
from fleetfed_testing.small_models import small_model

from fleetfed.cloud_coordinator.coordinator.training.noise import clip_of
from fleetfed.shared.model.table import read_weights
from fleetfed.shared.patch.delta import rms
from fleetfed.shared.wire.messages import Command

pytest.importorskip("dp_accounting")

PRIVACY = {"noise_multiplier": 20.0, "participations": 4}


async def test_first_plan_has_the_lowered_clip_and_its_round_reports_that(world: World, north: ScriptedGateway) -> None:
    file, card = small_model()
    kernel = read_weights(file, card.table)[: card.tensors[0].size]
    tolerated_noise = 0.25 * rms(kernel) / math.sqrt(4)
    await world.ask(Command.ROUND_START, rounds=1, privacy=PRIVACY)
    assert clip_of(world.plan()[0].train) == pytest.approx(tolerated_noise * len(north.devices) / 20, rel=1e-3)
    await world.run_round(north)
    status = (await world.ask(Command.ROUND_STATUS)).result
    assert list(status["history"][-1]["limits"]) == ["noise_clip"]
    assert any("the clip was lowered" in warning for warning in status["warnings"])


@pytest.mark.long
async def test_rollback_after_a_restart_restores_the_clip_of_that_version(world: World, north: ScriptedGateway) -> None:
    await world.ask(Command.ROUND_START, rounds=1, privacy=PRIVACY)
    first_clip = clip_of(world.plan()[0].train)
    await world.run_round(north)
    await world.restart()
    await world.join(north)
    assert (await world.ask(Command.MODEL_ROLLBACK, version=1)).error == ""
    await world.ask(Command.ROUND_START, rounds=1, privacy=PRIVACY)
    assert world.plan()[0].round == 2
    assert clip_of(world.plan()[0].train) == first_clip


@pytest.mark.long
async def test_start_in_a_small_fleet_names_the_devices_needed(world: World, north: ScriptedGateway) -> None:
    (warning,) = (await world.ask(Command.ROUND_START, privacy=PRIVACY)).result["warnings"]
    # 20 * sqrt(65 parameters / 4 rounds) / 0.4
    assert f"needs about 202 devices, and the fleet has {len(north.devices)}" in warning
