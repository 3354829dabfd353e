"""Rounds add outliers to the stored quarantine, and plans leave them out."""

from __future__ import annotations

from typing import Any

import pytest
from fleetfed_testing.coordinator_harness import World, plain_rounds
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.shared.control.tables import to_table
from fleetfed.shared.wire.messages import Command
from fleetfed.shared.wire.topics import Verb

SETTINGS = plain_rounds(weight_cap=50, start_when=3, quarantine_strikes=2)


@pytest.fixture
def round_settings() -> RoundConfig:
    return SETTINGS


async def one_round(world: World, gateway: ScriptedGateway, outliers: dict[str, float]) -> None:
    """A round in which the gateway left out some of its devices; it may name others as well."""
    plan, plan_hash, ring = world.plan()
    updates = gateway.train(plan, plan_hash, ring, seed=plan.round)
    headers = [
        update.message.header.encode()
        for name, update in zip(gateway.devices, updates, strict=True)
        if name not in outliers and name not in world.quarantined()
    ]
    await world.deliver(gateway.name, Verb.PROPOSE, gateway.propose(plan, plan_hash, headers, outliers=outliers))
    commit, commit_hash, _ = world.commits(gateway.name)[-1]
    await world.deliver(gateway.name, Verb.REVEAL, gateway.reveal(plan, ring, commit, commit_hash))
    await world.settle()


def aside(world: World) -> list[dict[str, Any]]:
    return [
        {"device": device} | to_table(entry) for device, entry in sorted(world.coordinator.quarantine.devices.items())
    ]


@pytest.mark.long
async def test_repeated_outlier_is_quarantined_and_excluded_from_plans(world: World, north: ScriptedGateway) -> None:
    await world.ask(Command.ROUND_START, rounds=4)
    await one_round(world, north, {"b": 9.0})
    assert not world.quarantined()
    await one_round(world, north, {"b": 7.5})
    assert [row["device"] for row in aside(world)] == ["b"]
    assert "scores 9.0, 7.5" in aside(world)[0]["reason"]
    assert world.quarantined() == {"b"}
    await world.restart()
    assert [row["device"] for row in aside(world)] == ["b"]
    answer = await world.ask(Command.FLEET_LIST)
    assert [row["device"] for row in answer.result["quarantined"]] == ["b"]


@pytest.mark.long
async def test_an_update_of_a_quarantined_device_is_not_committed(world: World, north: ScriptedGateway) -> None:
    await world.ask(Command.FLEET_QUARANTINE, id="b", reason="smoke")
    await world.ask(Command.ROUND_START, rounds=1)
    # The open round keeps the list that its plan names.
    await world.ask(Command.FLEET_UNQUARANTINE, id="b")
    await world.restart()
    assert world.quarantined() == {"b"}
    await world.run_round(north)
    commit = world.commits(north.name)[-1][0]
    assert len(commit.members) == 2 * 16
    assert list(commit.excluded.values()) == ["quarantined"]


@pytest.mark.long_cases
@pytest.mark.parametrize("silent", ["", "x"])
async def test_outlier_report_for_another_gateways_device_is_ignored(
    world: World, north: ScriptedGateway, silent: str
) -> None:
    south = ScriptedGateway(world.fleet, "south", ["x", "y"])
    await world.join(south)
    await world.ask(Command.ROUND_START, rounds=4, quarantine_strikes=1)
    plan, plan_hash, ring = world.plan()
    for gateway, outliers in ((north, {"x": 99.0}), (south, {})):
        headers = [
            update.message.header.encode() for update in gateway.train(plan, plan_hash, ring) if update.device != silent
        ]
        await world.deliver(gateway.name, Verb.PROPOSE, gateway.propose(plan, plan_hash, headers, outliers=outliers))
    for gateway in (north, south):
        commit, commit_hash, _ = world.commits(gateway.name)[-1]
        await world.deliver(gateway.name, Verb.REVEAL, gateway.reveal(plan, ring, commit, commit_hash))
    await world.settle()
    assert world.plan()[0].round == 2
    assert aside(world) == []
