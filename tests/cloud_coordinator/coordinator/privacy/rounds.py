"""Settings and a coordinator for DP rounds."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from fleetfed_testing.coordinator_harness import World, plain_rounds
from fleetfed_testing.scripted_gateway import ScriptedGateway
from fleetfed_testing.signed_fleet import SignedFleet

from fleetfed.cloud_coordinator.coordinator.privacy.noising import PrivateSums
from fleetfed.cloud_coordinator.coordinator.settings.privacy import PrivacyConfig
from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.shared.trust.policy import UNRESTRICTED_POLICY


def settings(privacy: PrivacyConfig, **given: Any) -> RoundConfig:
    return plain_rounds(cohort_cap=20, privacy=privacy, **given)


async def world_of(
    directory: Path, privacy: PrivacyConfig, devices: int = 8, **given: Any
) -> tuple[World, ScriptedGateway]:
    fleet = SignedFleet(policy=UNRESTRICTED_POLICY, predictable=True)
    world = World(directory, fleet=fleet, rounds=settings(privacy, **given))
    gateway = ScriptedGateway(fleet, "north", [f"d{i}" for i in range(devices)])
    await world.join(gateway)
    return world, gateway


def noise_key(world: World) -> bytes:
    closed = world.coordinator.active.closed()
    sums = closed.updates.reader(closed.sum, closed.exchanges)
    assert isinstance(sums, PrivateSums)
    return sums.key
