"""The signed manifest follows the stored versions and releases."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
from fleetfed_testing.coordinator_harness import World

from fleetfed.shared.wire.messages import Command
from fleetfed.shared.wire.metric import UNCONFIRMED_KEY
from fleetfed.shared.wire.topics import Broadcast
from tests.cloud_coordinator.coordinator.releasing import started


async def test_only_a_change_of_the_active_releases_publishes_a_manifest(tmp_path: Path) -> None:
    world, _ = await started(tmp_path, every=1)
    registry, topic = world.coordinator.registry, world.topics.broadcast(Broadcast.MODEL)
    published = len(world.sent.on(topic))
    registry.change_releases(replace(registry.releases, held=True))
    assert len(world.sent.on(topic)) == published
    canary = replace(registry.releases.named[0], fraction=0.5)
    registry.change_releases(registry.releases.add(canary, now=world.clock.now))
    assert len(world.sent.on(topic)) == published + 1
    assert [each.fraction for each in world.manifest().releases] == [0.5, 1]
    await world.restart()
    assert world.coordinator.registry.releases == registry.releases
    await world.close()


@pytest.mark.long
async def test_a_new_version_is_not_released_before_a_release_is_due(tmp_path: Path) -> None:
    world, north = await started(tmp_path, every=100)
    await world.ask(Command.ROUND_START, rounds=5)
    await world.run_round(north)
    assert (world.manifest().version, world.coordinator.registry.released_version) == (2, 1)
    await world.close()


async def test_a_new_measurement_replaces_an_unconfirmed_one(world: World) -> None:
    registry = world.coordinator.registry
    registry.add_metrics({"holdout_accuracy": 1.0, UNCONFIRMED_KEY: 1.0})
    registry.add_metrics({})
    assert world.store.versions(limit=1)[0].metrics == {"holdout_accuracy": 1.0, UNCONFIRMED_KEY: 1.0}
    registry.add_metrics({"holdout_accuracy": 0.7})
    assert world.store.versions(limit=1)[0].metrics == {"holdout_accuracy": 0.7}
