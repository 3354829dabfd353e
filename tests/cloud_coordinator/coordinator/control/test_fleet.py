"""The commands that list gateways and devices."""

from __future__ import annotations

import pytest
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.cloud_coordinator.coordinator.control import report
from fleetfed.shared.wire.messages import Command
from fleetfed.shared.wire.topics import Verb


@pytest.mark.long
async def test_fleet_list_and_show_report_gateways_and_devices(world: World, north: ScriptedGateway) -> None:
    listed = (await world.ask(Command.FLEET_LIST)).result
    assert (listed["devices"], listed["gateways"][0]["id"]) == (3, "north")
    gateway = (await world.ask(Command.FLEET_SHOW, id="north")).result
    assert [member["id"] for member in gateway["members"]] == ["a", "b", "c"]
    await world.ask(Command.ROUND_START, rounds=1)
    await world.run_round(north)
    device = (await world.ask(Command.FLEET_SHOW, id="b")).result
    assert (device["contributions"], device["state"], device["last_round"]) == (1, "ready", 1)
    assert (await world.ask(Command.FLEET_SHOW, id="zz")).error == "no_such_member"
    await world.hear("north", Verb.STATE, north.presence(clock_offset=108_000_000))
    (gateway,) = (await world.ask(Command.FLEET_LIST)).result["gateways"]
    assert gateway["notes"] == ["clock 30 h ahead"]


async def test_devices_are_listed_and_filtered(world: World, north: ScriptedGateway) -> None:
    await world.hear("north", Verb.DEVICES, north.listed(now=world.clock.now, labels={"class": "pi5"}))
    answer = (await world.ask(Command.FLEET_DEVICES, labels={"class": "pi5"}, limit=2)).result
    assert [row["id"] for row in answer["devices"]] == ["a", "b"]
    assert answer["matched"] == 3
    assert (await world.ask(Command.FLEET_DEVICES, labels={"class": "pi4"})).result["devices"] == []
    assert (await world.ask(Command.FLEET_DEVICES, labels={"class": 5})).error == "invalid"
    assert (await world.ask(Command.FLEET_SHOW, id="a")).result["labels"] == {"class": "pi5"}


async def test_gateway_list_is_paginated_above_the_row_limit(
    world: World, north: ScriptedGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(report, "MAX_PAGE_ROWS", 1)
    await world.join(ScriptedGateway(world.fleet, "south", ["d"]))
    first = (await world.ask(Command.FLEET_LIST)).result
    second = (await world.ask(Command.FLEET_LIST, after=first["next"], limit=9)).result
    assert [row["id"] for page in (first, second) for row in page["gateways"]] == ["north", "south"]
    assert first["gateways_total"] == second["gateways_total"] == 2
    assert (first["next"], second["next"]) == ("north", "")
