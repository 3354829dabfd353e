"""A coordinator with a release policy."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from fleetfed_testing.coordinator_harness import World, plain_rounds
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.cloud_coordinator.coordinator.config import ReleaseConfig


def named(world: World) -> list[int]:
    return [each.version for each in world.manifest().releases]


async def started(directory: Path, **policy: Any) -> tuple[World, ScriptedGateway]:
    settings: dict[str, Any] = {"tolerance": 0.02} | policy
    release = ReleaseConfig(**settings)
    world = World(directory, autostart=False, rounds=plain_rounds(weight_cap=50), release=release)
    north = ScriptedGateway(world.fleet, "north", ["a", "b", "c"])
    await world.join(north)
    return world, north
