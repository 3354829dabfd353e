"""Covers the withdrawal of a device: what is deleted, and which version is named."""

from __future__ import annotations

from dataclasses import replace

import pytest
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.cloud_coordinator.coordinator.members.withdrawal import withdraw
from fleetfed.cloud_coordinator.coordinator.storage.tables import LOST_OUTCOME
from fleetfed.shared.wire.messages import Command


async def train(world: World) -> None:
    """Make version 2 without device c, and versions 3 and 4 with it."""
    for number, devices in enumerate((["a", "b"], ["a", "b", "c"], ["a", "b", "c"])):
        gateway = ScriptedGateway(world.fleet, "north", devices)
        await world.ask(Command.ROUND_START, rounds=1)
        await world.run_round(gateway, seed=number)


@pytest.mark.long
async def test_withdrawal_deletes_the_record_and_quarantines_the_device(world: World, north: ScriptedGateway) -> None:
    await train(world)
    result = (await world.ask(Command.FLEET_WITHDRAW, id="c")).result
    assert result == {"device": "c", "contributions": 2, "last_version_without": 2, "kept": True, "uncertain": False}
    await world.restart()
    assert [each.id for each in world.coordinator.context.store.devices()] == ["a", "b"]
    again = await world.ask(Command.FLEET_WITHDRAW, id="c")
    assert (again.error, again.detail) == ("already_withdrawn", "c is already withdrawn; last version without it: 2")

    await world.join(north)
    await world.ask(Command.ROUND_START, rounds=1)
    assert world.quarantined() == {"c"}
    assert (await world.ask(Command.FLEET_WITHDRAW, id="a")).error == "round_open"
    assert (await world.ask(Command.FLEET_WITHDRAW, id="No Such Id")).error == "invalid"
    assert world.coordinator.context.store.device("a") is not None


@pytest.mark.long
async def test_deleted_files_and_lost_rounds_are_reported(world: World, north: ScriptedGateway) -> None:
    await train(world)
    store = world.coordinator.context.store
    store.forget_files(keep=2)
    store.update_round(replace(store.round(1), outcome=LOST_OUTCOME))
    results = [withdraw(store, device) for device in ("c", "a", "unknown")]
    found = [(each.last_version_without, each.kept, each.uncertain) for each in results]
    assert found == [(2, False, True), (1, False, False), (0, False, True)]


async def test_quarantine_whose_reason_reads_like_a_withdrawal_is_not_one(world: World) -> None:
    await world.ask(Command.FLEET_QUARANTINE, id="c", reason="withdrawn; last version without it: 2")
    assert not (await world.ask(Command.FLEET_WITHDRAW, id="c")).error
    assert (await world.ask(Command.FLEET_WITHDRAW, id="c")).error == "already_withdrawn"
