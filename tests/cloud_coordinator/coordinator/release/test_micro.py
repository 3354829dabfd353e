"""The broker holds the export of the active release, or nothing."""

from __future__ import annotations

import hashlib
import struct
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.deployed import DIGITS_INT8, changed, imported
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.cloud_coordinator.coordinator.config import ReleaseConfig
from fleetfed.cloud_coordinator.coordinator.release.log import ReleaseStage
from fleetfed.models import zoo
from fleetfed.models.builder import BuiltModel
from fleetfed.models.export.inference import make_inference_file
from fleetfed.shared.model.write_back import write_back
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.blobs import make_publishable
from fleetfed.shared.wire.envelope import MessageKind, check_body, parse_header
from fleetfed.shared.wire.messages import Command, Release
from fleetfed.shared.wire.topics import Broadcast


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    world = World(tmp_path, autostart=False, release=ReleaseConfig(micro=True))
    await world.settle()
    yield world
    await world.close()


def release(world: World, version: int, *, fraction: float = 1.0, model: BuiltModel | None = None) -> bytes:
    """Release a real model, whose weights depend on the version; return its file."""
    model, registry = model or zoo.load("digits", seed=version), world.coordinator.registry
    file, card = make_publishable(model.data, level=1), make_publishable(model.card.encode())
    world.coordinator.context.blobs.put(file.data, card.data)
    sha256 = hashlib.sha256(model.data).digest()
    new = Release(version=version, sha256=sha256, card=card.ref, file=file.ref, decided=0, fraction=fraction)
    registry.change_releases(registry.releases.add(new, now=world.clock.now))
    return model.data


def held(world: World) -> dict[str, bytes]:
    return {topic: payload for topic, payload in world.sent.retained.items() if "/b/micro" in topic}


async def published(world: World) -> tuple[int, int, bytes]:
    """Return the version, the time of the decision and the file. Nothing else may be retained."""
    await world.settle()
    retained = held(world)
    header = parse_header(retained.pop(world.topics.broadcast(Broadcast.MICRO)))
    assert header.fields.kind is MessageKind.MICRO_RELEASE
    chunks = [retained[world.topics.micro_chunk(header.fields.body_hash, index)] for index in range(len(retained))]
    assert {len(chunk) for chunk in chunks[:-1]} == {4096}
    check_body(header.fields, b"".join(chunks))
    version, decided = struct.unpack("<QQ", header.extension)
    return version, decided, b"".join(chunks)


@pytest.mark.long
async def test_releases_and_rollbacks_replace_the_export_and_canaries_do_not(world: World) -> None:
    second = make_inference_file(release(world, 2))
    version, first_decision, file = await published(world)
    assert (version, file) == (2, second)
    third = make_inference_file(release(world, 3, fraction=0.5))
    assert await published(world) == (2, first_decision, second)
    await world.join(ScriptedGateway(world.fleet, "north", list("abcdefghij")))
    await world.ask(Command.RELEASE_PROMOTE)
    version, second_decision, file = await published(world)
    assert (version, file) == (3, third)
    # The command would reject these random weights.
    registry = world.coordinator.registry
    rolled_back = registry.releases.roll_back(ReleaseStage.WITHDRAWN, "", world.clock.now)
    assert rolled_back is not None
    registry.change_releases(rolled_back)
    version, third_decision, file = await published(world)
    assert (version, file) == (2, second)
    assert first_decision < second_decision < third_decision


async def test_a_release_that_is_replaced_before_its_export_is_not_published(world: World) -> None:
    before = len(world.sent.on(world.topics.broadcast(Broadcast.MICRO)))
    release(world, 2)
    release(world, 3)
    assert (await published(world))[0] == 3
    world.coordinator.publisher.publish_model()
    await world.settle()
    assert len(world.sent.on(world.topics.broadcast(Broadcast.MICRO))) == before + 1


@pytest.mark.long
async def test_restart_republishes_the_release_and_clears_stale_chunks(world: World) -> None:
    release(world, 2)
    await world.settle()
    saved = dict(world.sent.retained)
    world.coordinator.context.outbox.transport = lambda _: None
    third = make_inference_file(release(world, 3))
    await world.settle()
    assert world.sent.retained == saved
    await world.restart()
    assert await published(world) == (3, world.manifest().releases[0].decided, third)

    world.config = replace(world.config, release=ReleaseConfig(micro=False))
    await world.restart()
    await world.settle()
    assert held(world) == {}
    world.sent.packets.clear()
    await world.restart()
    await world.settle()
    assert not [topic for topic, _, _ in world.sent.packets if "micro" in topic]


async def test_micro_export_is_not_published_until_catch_up_ends(world: World) -> None:
    world.coordinator.lag.behind = "the fleet's version 9"
    release(world, 2)
    await world.settle()
    assert held(world) == {}
    world.coordinator.lag.behind = ""
    world.coordinator.publisher.publish_all()
    assert (await published(world))[0] == 2


async def test_a_release_that_cannot_be_exported_is_logged_and_withdraws_the_last_one(
    world: World, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert "version 1 is not published for microcontrollers: model small has" in caplog.get_records("setup")[-1].message
    release(world, 2)
    size = len((await published(world))[2])
    monkeypatch.setattr(limits, "MAX_MICRO_FILE_BYTES", size - 1)
    release(world, 3)
    await world.settle()
    assert f"version 3 is not published for microcontrollers: its export has {size} bytes" in caplog.text
    assert held(world) == {}


async def test_imported_model_is_published_as_its_written_back_file(world: World) -> None:
    built = imported(DIGITS_INT8.read_bytes())
    trained = release(world, 2, model=replace(built, data=changed(built, lambda weights: weights * 2)))
    assert (await published(world))[2] == write_back(trained, built.card).data
