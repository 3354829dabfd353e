"""Covers private rounds at the coordinator, over crashes: one noise per round, one budget."""

from __future__ import annotations

import importlib
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.coordinator_harness import World, plain_rounds
from fleetfed_testing.scripted_gateway import ScriptedGateway
from fleetfed_testing.small_models import small_model

from fleetfed.cloud_coordinator.coordinator.settings.privacy import (
    CoordinatorNoise,
    DeviceNoise,
    GatewayNoise,
)
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.table import read_weights
from fleetfed.shared.wire.messages import Command, Mode
from tests.cloud_coordinator.coordinator.privacy.rounds import noise_key, world_of

pytest.importorskip("dp_accounting")


def moved(world: World, version: int) -> np.ndarray:
    """The step from the version before."""
    table, weights = small_model()[1].table, []
    for number in (version - 1, version):
        record = world.store.version(number)
        assert record is not None
        assert record.file is not None
        weights.append(read_weights(world.coordinator.context.blobs.get(record.file), table))
    step: np.ndarray = weights[1] - weights[0]
    return step


@pytest.mark.long
async def test_dp_version_contains_noise_and_reports_its_epsilon(tmp_path: Path) -> None:
    privacy = CoordinatorNoise(noise_multiplier=20.0, participations=10, clip=1.0, epsilon=8.0)
    world, gateway = await world_of(tmp_path, privacy)
    await world.run_round(gateway)
    step = moved(world, 2)
    # The weights' rms is about 1, and ten rounds may add a quarter of it.
    assert step.std() == pytest.approx(0.25 / np.sqrt(10), rel=0.4)
    manifest = world.manifest()
    assert manifest.metrics["epsilon"] == pytest.approx(0.18, abs=0.03)
    assert manifest.metrics["delta"] == 1e-6
    assert "training_loss" not in manifest.metrics
    shown = (await world.ask(Command.MODEL_SHOW)).result
    assert shown["privacy"]["unit"] == "one device"
    assert shown["privacy"]["max_participations"] == 10
    assert "coordinator" in shown["privacy"]["honest"]
    status = (await world.ask(Command.ROUND_STATUS)).result
    assert status["privacy"]["noise_multiplier"] == 20.0
    assert status["history"][-1]["epsilon"] == pytest.approx(manifest.metrics["epsilon"])
    # How well an update compresses depends on it.
    assert status["history"][-1]["update_bytes_total"] == 0
    assert not {"examples", "clipped", "training_loss"} & set(status["history"][-1])
    await world.close()


@pytest.mark.long
async def test_noise_key_survives_restart_and_differs_between_rounds(tmp_path: Path) -> None:
    world, gateway = await world_of(tmp_path, CoordinatorNoise(noise_multiplier=20.0))
    keys = []
    for _ in range(2):
        keys.append(noise_key(world))
        await world.restart()
        await world.join(gateway)
        assert noise_key(world) == keys[-1]
        number = world.coordinator.machine.last_round
        assert world.store.seal(number) is not None
        await world.run_round(gateway)
        # The round is over: nobody can draw its noise again.
        assert world.store.seal(number) is None
    assert len(set(keys)) == 2
    await world.close()


@pytest.mark.long
async def test_privacy_status_counts_rounds_without_dp(tmp_path: Path) -> None:
    """What they showed of a device is covered by no epsilon, so it must not look as if it were."""
    world, gateway = await world_of(tmp_path, CoordinatorNoise(participations=10))
    assert (await world.ask(Command.ROUND_STATUS)).result["privacy"]["rounds_without_privacy"] == 0
    await world.close()
    world = World(tmp_path / "mixed", fleet=world.fleet, rounds=plain_rounds(rounds=2))
    plain = ScriptedGateway(world.fleet, "north", gateway.devices)
    await world.join(plain)
    for _ in range(2):
        await world.run_round(plain)
    assert (await world.ask(Command.ROUND_START, privacy={"participations": 10})).error == ""
    assert (await world.ask(Command.ROUND_STATUS)).result["privacy"]["rounds_without_privacy"] == 3
    await world.close()


@pytest.mark.long
async def test_missing_dp_accounting_pauses_rounds_with_install_hint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def missing(name: str) -> Any:
        raise ImportError(name)

    monkeypatch.setattr(importlib, "import_module", missing)
    world, _ = await world_of(tmp_path, CoordinatorNoise())
    status = (await world.ask(Command.ROUND_STATUS)).result
    assert status["state"] == "paused"
    assert "fleetfed[privacy]" in status["waiting_for"]
    assert (await world.ask(Command.ROUND_START)).error == "invalid"
    await world.close()


@pytest.mark.parametrize(
    ("given", "says"),
    [
        ({"privacy": DeviceNoise(honest=4)}, "secure"),
        ({"privacy": GatewayNoise()}, "secure"),
        (
            {
                "privacy": DeviceNoise(honest=9),
                "mode": Mode.SECURE,
                "minimum_cohort": 5,
            },
            "minimum_cohort",
        ),
        ({"mode": Mode.SECURE, "robust": "trimmed_mean"}, "robust"),
    ],
)
def test_settings_that_break_the_dp_guarantee_are_rejected(given: dict[str, Any], says: str) -> None:
    defaults: dict[str, Any] = {"privacy": CoordinatorNoise()}
    with pytest.raises(ConfigError, match=says):
        plain_rounds(**(defaults | given))
