"""Covers whole masked rounds at the coordinator."""

from __future__ import annotations

from typing import Any

import pytest
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.shared.control.states import State
from fleetfed.shared.wire.messages import Mode, Robust
from tests.cloud_coordinator.coordinator.modes.rounds import DEVICES, last_round, secure_settings, send_constant


@pytest.mark.long
async def test_secure_and_plain_rounds_give_bit_identical_versions(worlds: Any) -> None:
    found = []
    for mode, secure in (
        (Mode.PLAIN, [DEVICES]),
        (Mode.SECURE, [DEVICES]),
        (Mode.SECURE, [DEVICES[:5], DEVICES[5:]]),
    ):
        world = worlds(rounds=secure_settings(mode=mode, rounds=2))
        gateways = [ScriptedGateway(world.fleet, f"g{i}", devices) for i, devices in enumerate(secure)]
        await world.join(*gateways)
        for number in range(2):
            await world.run_round(*gateways, seed=number)
        assert world.coordinator.machine.state is State.FINISHED
        found.append([(record.sha256, record.contributors) for record in world.store.versions(limit=10)])
    assert len(found[0]) == 3
    assert found == [found[0]] * 3


@pytest.mark.long
async def test_gateway_can_reveal_for_its_child_sites(worlds: Any) -> None:
    world = worlds(rounds=secure_settings())
    top = ScriptedGateway(world.fleet, "top", DEVICES[:4], below={"west": DEVICES[4:8], "east": DEVICES[8:]})
    await world.join(top)
    await world.run_round(top)
    assert world.manifest().version == 2
    assert last_round(world)["contributors"] == 12


@pytest.mark.parametrize("rule", [Robust.TRIMMED_MEAN, Robust.MEDIAN])
@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.long
async def test_a_robust_step_ignores_one_lying_site_of_four(worlds: Any, rule: Robust, restart: bool) -> None:
    async def step(robust: Robust, *, liar: str = "") -> Any:
        world = worlds(rounds=secure_settings(robust=robust, rounds=1))
        gateways = [ScriptedGateway(world.fleet, f"g{i}", DEVICES[i::4]) for i in range(4)]
        await world.join(*gateways)
        for gateway in gateways:
            if restart and gateway is gateways[-1]:
                await world.restart()
            await send_constant(world, gateway, -100 if gateway.name == liar else 1)
        assert last_round(world)["contributors"] == len(DEVICES)
        return world.store.latest_version().sha256

    assert await step(rule) == await step(rule, liar="g0") != await step(Robust.NONE, liar="g0")
