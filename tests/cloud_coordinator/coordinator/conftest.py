"""Fixtures that several test files share."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.coordinator_harness import World, plain_rounds
from fleetfed_testing.scripted_gateway import ScriptedGateway

from tests.cloud_coordinator.coordinator.modes.rounds import secure_settings
from tests.cloud_coordinator.coordinator.plain_round import Open


@pytest.fixture
async def round_(tmp_path: Path) -> AsyncIterator[Open]:
    world = World(tmp_path, rounds=plain_rounds(weight_cap=50, start_when=5, cohort_cap=6))
    north = ScriptedGateway(world.fleet, "north", ["a", "b", "c"])
    south = ScriptedGateway(world.fleet, "south", ["d", "e"])
    await world.join(north, south)
    yield Open(world, north, south, *world.plan())
    world.coordinator.machine.validate()
    await world.close()


@pytest.fixture
async def worlds(tmp_path: Path) -> AsyncIterator[Any]:
    made: list[World] = []

    def make(**settings: Any) -> World:
        settings.setdefault("rounds", secure_settings())
        made.append(World(tmp_path / str(len(made)), **settings))
        return made[-1]

    yield make
    for world in made:
        world.coordinator.machine.validate()
        await world.close()
