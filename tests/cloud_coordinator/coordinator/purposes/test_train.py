"""A training round makes its version with the plan's rule for the mean."""

from __future__ import annotations

from pathlib import Path

import pytest
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.shared.wire.messages import Robust
from tests.cloud_coordinator.coordinator.modes.rounds import DEVICES, secure_settings, send_constant


async def model_after(directory: Path, values: list[int]) -> bytes:
    """Run a round with the median, in which all updates of a site have that site's value. Return the model's hash."""
    world = World(directory, rounds=secure_settings(rounds=1, robust=Robust.MEDIAN))
    gateways = [ScriptedGateway(world.fleet, f"g{at}", DEVICES[at :: len(values)]) for at in range(len(values))]
    await world.join(*gateways)
    for gateway, value in zip(gateways, values, strict=True):
        await send_constant(world, gateway, value)
    manifest = world.manifest()
    await world.close()
    assert manifest.version == 2
    return manifest.sha256


@pytest.mark.long
async def test_median_makes_the_same_version_if_one_site_of_three_lies(tmp_path: Path) -> None:
    assert await model_after(tmp_path / "honest", [2, 2, 2]) == await model_after(tmp_path / "lying", [2, 2, -8])
