"""The search for a garbage device, in the plans and the status of a coordinator."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.shared.errors import RejectReason
from fleetfed.shared.wire.messages import Command
from fleetfed.shared.wire.topics import Verb
from tests.cloud_coordinator.coordinator.modes.rounds import DEVICES, last_round, secure_settings


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    made = World(tmp_path, rounds=secure_settings(start_when=3, stop_at_divergence=False))
    yield made
    await made.close()


async def play(world: World, gateway: ScriptedGateway, *, garbage: str = "", silent: str = "") -> int:
    """Answer the next plan with the devices that it invites, and return the number of contributors."""
    await world.pass_time(60_000)
    plan, plan_hash, ring = world.plan()
    noise = np.random.default_rng(7).integers(0, 2**63, size=ring.layout.n_words, dtype=np.uint64)
    headers = [
        gateway.update(each, plan, plan_hash, ring, words=noise if each == garbage else None).message.header.encode()
        for each in gateway.devices
        if each not in {*world.quarantined(), silent}
    ]
    await world.deliver(gateway.name, Verb.PROPOSE, gateway.propose(plan, plan_hash, headers))
    commit, commit_hash, _ = world.commits(gateway.name)[-1]
    if commit.members:
        await world.deliver(gateway.name, Verb.REVEAL, gateway.reveal(plan, ring, commit, commit_hash))
    return int(last_round(world)["contributors"])


async def warnings(world: World) -> str:
    return " ".join((await world.ask(Command.ROUND_STATUS)).result["warnings"])


@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.long
async def test_a_garbage_device_is_named_and_its_site_counts_again(world: World, restart: bool) -> None:
    gateway, counts = ScriptedGateway(world.fleet, "north", DEVICES[:4]), []
    await world.join(gateway)
    for _ in range(5):
        counts.append(await play(world, gateway, garbage="d2"))
        if restart:
            await world.restart()
            await world.join(gateway)
        assert ("Sums are valid without d2." in await warnings(world)) == bool(counts[-1])
    assert counts == [0, 0, 0, 3, 3]
    assert world.coordinator.invalid_sums.suspects() == {"north": ["d2"]}
    await world.ask(Command.FLEET_QUARANTINE, id="d2", reason="invalid sums")
    assert "was invalid" not in await warnings(world)


@pytest.mark.long
async def test_a_site_at_the_cohort_loses_no_device_and_the_operator_is_told(world: World) -> None:
    gateway = ScriptedGateway(world.fleet, "north", DEVICES[:3])
    await world.join(gateway)
    assert await play(world, gateway, garbage="d2") == 0
    assert "No device can be left out" in await warnings(world)
    assert await play(world, gateway) == 3


async def test_left_out_devices_return_if_too_few_of_the_others_answer(world: World) -> None:
    gateway = ScriptedGateway(world.fleet, "north", DEVICES[:4])
    await world.join(gateway)
    await play(world, gateway, garbage="d2", silent="d3")
    assert [await play(world, gateway, silent="d3") for _ in range(3)] == [0, 0, 3]


@pytest.mark.long
async def test_no_device_is_left_out_or_named_if_the_quorum_needs_all_of_them(tmp_path: Path) -> None:
    world = World(tmp_path, rounds=secure_settings(start_when=4, quorum_minimum=4, stop_at_divergence=False))
    gateway = ScriptedGateway(world.fleet, "north", DEVICES[:4])
    await world.join(gateway)
    await play(world, gateway, garbage="d2")
    assert [await play(world, gateway) for _ in range(3)] == [4, 4, 4]
    assert "was invalid" not in await warnings(world)
    await world.close()


@pytest.mark.long
async def test_only_a_repeated_overflow_starts_a_search(world: World) -> None:
    gateway, observer = ScriptedGateway(world.fleet, "north", DEVICES[:4]), world.coordinator.invalid_sums
    await world.join(gateway)
    await play(world, gateway)
    wrapped = [replace(each, failed=RejectReason.WRAPPED) for each in world.store.exchanges(1)]
    result = replace(world.coordinator.active.closed(), exchanges=wrapped)
    for left_out in (0, 1):
        observer.record(result)
        assert len(observer.left_out(result.config)) == left_out
