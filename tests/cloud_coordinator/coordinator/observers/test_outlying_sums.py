"""Warnings about the sums of sites."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.shared.wire.messages import Command, Robust
from tests.cloud_coordinator.coordinator.modes.rounds import DEVICES, last_round, secure_settings, send_constant


async def warnings_after(directory: Path, values: list[int], **settings: Any) -> list[str]:
    """Run a round in which all updates of a site have that site's value, and in which every device must count."""
    world = World(directory, rounds=secure_settings(rounds=1, **settings))
    gateways = [ScriptedGateway(world.fleet, f"g{at}", DEVICES[at :: len(values)]) for at in range(len(values))]
    await world.join(*gateways)
    for gateway, value in zip(gateways, values, strict=True):
        await send_constant(world, gateway, value)
    assert last_round(world)["contributors"] == len(DEVICES)
    warnings = (await world.ask(Command.ROUND_STATUS)).result["warnings"]
    await world.close()
    return [each for each in warnings if "robust-aggregation" in each]


@pytest.mark.long_cases
@pytest.mark.parametrize("values", [[1, 8], [1, -8, 1, 2]])
async def test_a_site_whose_sum_stands_out_is_named_and_still_counted(tmp_path: Path, values: list[int]) -> None:
    (warning,) = await warnings_after(tmp_path, values)
    assert "site g1 (gateway g1) stands out with 8 times the median norm. It was counted" in warning


@pytest.mark.long_cases
@pytest.mark.parametrize("values", [[8], [2, -3, 5], [0, 0]])
async def test_a_single_site_or_similar_sites_raise_no_warning(tmp_path: Path, values: list[int]) -> None:
    assert await warnings_after(tmp_path, values) == []


@pytest.mark.long
async def test_a_robust_rule_with_two_sums_warns_that_it_cannot_act(tmp_path: Path) -> None:
    (warning,) = await warnings_after(tmp_path, [1, 1], robust=Robust.MEDIAN)
    assert "needs the sums of 3 direct gateways" in warning
