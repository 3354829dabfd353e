"""Covers the coordinator under a profile: what it publishes fits the broker, or is rejected before anything changes."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

import pytest
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.replies import reply
from fleetfed_testing.small_models import write_model

from fleetfed.cloud_coordinator.coordinator.control.status import StatusReporter
from fleetfed.cloud_coordinator.coordinator.publishing.retained import refs_of
from fleetfed.cloud_coordinator.coordinator.training import operator_versions
from fleetfed.shared.control.replies import RoundStatus
from fleetfed.shared.mqtt.profiles import Profile
from fleetfed.shared.wire.blobs import part_count, unwrap
from fleetfed.shared.wire.messages import Command


async def restart_with(world: World, profile: Profile) -> None:
    world.config = replace(world.config, broker=replace(world.config.broker, profile=profile))
    world.sent.packets.clear()
    await world.restart()


@pytest.mark.long
async def test_model_is_rechunked_for_a_smaller_broker_message_limit(world: World, tmp_path: Path) -> None:
    for seed in (2, 3):
        model = write_model(tmp_path / str(seed), seed, width=8000 + seed)
        assert not (await world.publish(model)).error
    assert max(map(len, world.sent.retained.values())) > 64_000
    await restart_with(world, Profile.AZURE_EVENT_GRID)
    assert max(len(payload) for _, payload, _ in world.sent.packets) <= 64_000
    for ref in refs_of(world.manifest()):
        topics = (world.topics.blob(ref.digest, index) for index in range(part_count(ref)))
        unwrap(ref, b"".join(world.sent.retained[topic] for topic in topics))


async def test_a_model_whose_manifest_may_not_fit_is_rejected(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await restart_with(world, Profile.AZURE_EVENT_GRID)
    # A model of 54 MB would do the same, slowly.
    monkeypatch.setattr(operator_versions, "_MANIFEST_OVERHEAD_BYTES", 63_990)
    response = await world.publish(write_model(tmp_path / "next", 2))
    assert "too large for the broker" in response.detail
    assert world.manifest().version == 1


@pytest.mark.long_cases
@pytest.mark.parametrize(("command", "name"), [(Command.KEYS_REVOKE, "revocations"), (Command.KEYS_PUBLISH, "bundle")])
async def test_document_above_the_retained_message_limit_is_rejected(world: World, command: Command, name: str) -> None:
    await restart_with(world, Profile.AZURE_EVENT_GRID)
    response = await world.ask(command, lifetime=60_000, **{name: os.urandom(64_100)})
    assert (response.error, "limit a retained message to 64000" in response.detail) == ("too_large", True)


async def test_response_above_the_broker_limit_becomes_an_error(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(StatusReporter, "full", lambda _: reply(RoundStatus, settings={"rows": os.urandom(110_000)}))
    assert not (await world.ask(Command.ROUND_STATUS)).error
    await restart_with(world, Profile.EMQX)
    assert "profile emqx allows 100000" in (await world.ask(Command.ROUND_STATUS)).detail
