"""The JSON status and events."""

from __future__ import annotations

from typing import Any

import pytest
from fleetfed_testing.asyncapi import documented
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.cloud_coordinator.coordinator.control.factory import command_handler
from fleetfed.cloud_coordinator.coordinator.control.json_feed import JsonFeed


def feed_of(world: World) -> JsonFeed:
    handler = command_handler(world.coordinator)
    return JsonFeed(handler.context, handler.dispatcher.status, handler.dispatcher.releases)


def published(world: World, what: str) -> list[Any]:
    return [documented(what, each) for each in world.sent.on(f"ff1/demo/_/json/default/{what}")]


@pytest.mark.long
async def test_rounds_and_releases_are_reported_once(world: World, north: ScriptedGateway) -> None:
    feed = feed_of(world)
    await world.ask("release.hold", held=1)
    await world.ask("round.start", rounds=2)
    for _ in range(2):
        await world.run_round(north)
    assert not (await world.ask("release.promote", version=3)).error
    feed.publish()
    feed.publish()
    (status,) = published(world, "status")
    assert (status["state"], [row["round"] for row in status["history"]]) == ("finished", [2])
    await world.restart()
    feed_of(world).publish()
    events = published(world, "event")
    assert [each["round"]["round"] for each in events if each["event"] == "round"] == [1, 2]
    releases = [each["release"] for each in events if each["event"] == "release"]
    assert [(each["version"], each["state"]) for each in releases] == [(1, "replaced"), (3, "active")]
