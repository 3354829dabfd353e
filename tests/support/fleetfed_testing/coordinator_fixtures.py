"""Fixtures of the coordinator's tests."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.shared.trust.policy import UNRESTRICTED_POLICY
from fleetfed_testing.coordinator_harness import World, plain_rounds, round_config, with_cohort
from fleetfed_testing.open_round import NORTH, SOUTH, Open
from fleetfed_testing.scripted_gateway import ScriptedGateway
from fleetfed_testing.signed_fleet import SignedFleet


@pytest.fixture
def round_settings() -> RoundConfig:
    """The settings of `world`; a test file may have its own."""
    return plain_rounds(weight_cap=50, start_when=3)


@pytest.fixture
async def world(tmp_path: Path, round_settings: RoundConfig) -> AsyncIterator[World]:
    """A coordinator that opens no round before it is told to."""
    world = World(tmp_path, autostart=False, rounds=round_settings)
    yield world
    world.coordinator.machine.validate()
    await world.close()


@pytest.fixture
async def north(world: World) -> ScriptedGateway:
    """A gateway of `world` with three devices."""
    gateway = ScriptedGateway(world.fleet, "north", ["a", "b", "c"])
    await world.join(gateway)
    return gateway


@pytest.fixture
async def opened(tmp_path: Path) -> AsyncIterator[Callable[..., Any]]:
    made: list[World] = []

    async def make(owners: dict[str, str] | None = None, **changes: Any) -> Open:
        settings: dict[str, Any] = {"weight_cap": 50, "start_when": 14, **changes}
        fleet = SignedFleet(policy=UNRESTRICTED_POLICY, predictable=True)
        fleet.owners |= owners or {}
        world = World(tmp_path / str(len(made)), fleet=fleet, rounds=round_config(**with_cohort(3, settings)))
        made.append(world)
        north, south = ScriptedGateway(fleet, "north", NORTH), ScriptedGateway(fleet, "south", SOUTH)
        await world.join(north, south)
        return Open(world, north, south, *world.plan())

    yield make
    for world in made:
        world.coordinator.machine.validate()
        await world.close()
