"""Models travel to and from the coordinator in parts, and from the broker with their hash checked."""

from __future__ import annotations

import hashlib
import random
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.replies import reply_table
from fleetfed_testing.scripted_coordinator import Scripted
from fleetfed_testing.scripted_gateway import ScriptedGateway
from fleetfed_testing.waiting import PATIENCE

from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.sdk.client.control import ControlClient, OperatorConfig
from fleetfed.sdk.client.models import FetchedModel, download_version, fetch_model, upload_model
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.control.errors import CommandFailedError
from fleetfed.shared.control.replies import PublishedVersion
from fleetfed.shared.wire.envelope import MessageId, MessageKind
from fleetfed.shared.wire.limits import FILE_BYTES_PER_COMMAND
from fleetfed.shared.wire.messages import Command, Manifest, Request
from fleetfed.shared.wire.topics import BlobTopic, Broadcast, parse

FILES = {"model": random.Random(1).randbytes(2 * FILE_BYTES_PER_COMMAND + 1), "card": b"a card"}


async def test_an_upload_is_published_by_the_hash_of_its_parts(operator: OperatorConfig, coordinator: Scripted) -> None:
    def accept(request: Request, message: MessageId) -> list[tuple[str, bytes]]:
        published = request.command == Command.MODEL_PUBLISH
        return [coordinator.answer(message, result=reply_table(PublishedVersion, version=4) if published else {})]

    coordinator.script = accept
    async with ControlClient(operator, timeout=PATIENCE) as client:
        assert (await upload_model(client, FILES["model"], FILES["card"], timeout=PATIENCE)).version == 4
    *parts, publish = (request.arguments for request, _, _ in coordinator.heard)
    parts.sort(key=lambda part: part["offset"])
    assert {name: b"".join(part["data"] for part in parts if part["name"] == name) for name in FILES} == FILES
    assert publish["upload"] == hashlib.sha256(FILES["model"] + FILES["card"]).hexdigest()


async def test_a_download_joins_its_parts(operator: OperatorConfig, coordinator: Scripted) -> None:
    def serve(request: Request, message: MessageId) -> list[tuple[str, bytes]]:
        file, offset = FILES[request.arguments["name"]], request.arguments["offset"]
        return [
            coordinator.answer(
                message, result={"data": file[offset : offset + FILE_BYTES_PER_COMMAND], "size": len(file)}
            )
        ]

    coordinator.script = serve
    async with ControlClient(operator, timeout=PATIENCE) as client:
        assert await download_version(client, 4) == FetchedModel(version=4, data=FILES["model"], card=FILES["card"])
    assert len(coordinator.heard) == 4


async def retain_version_2(world: World, north: ScriptedGateway, coordinator: Scripted, **changes: Any) -> Manifest:
    """Put the objects and the manifest of a real coordinator on the broker, after one round."""
    await world.ask(Command.ROUND_START)
    await world.run_round(north)
    for topic, payload in world.sent.retained.items():
        if isinstance(parse(topic), BlobTopic):
            await coordinator.session.publish(topic, payload, retain=True)
    manifest = replace(world.manifest(), **changes)
    await coordinator.say(
        Broadcast.MODEL, coordinator.signer.sign(MessageKind.MANIFEST, manifest, now=unix_ms()).encode()
    )
    return manifest


@pytest.mark.long
async def test_the_latest_version_and_the_release_are_fetched_from_the_broker(
    world: World, north: ScriptedGateway, operator: OperatorConfig, coordinator: Scripted
) -> None:
    manifest = await retain_version_2(world, north, coordinator)
    latest = await fetch_model(operator, timeout=PATIENCE)
    assert (latest.version, hashlib.sha256(latest.data).digest()) == (2, manifest.sha256)
    release = await fetch_model(operator, timeout=PATIENCE, released=True)
    assert (release.version, release.latest) == (1, 2)
    assert hashlib.sha256(release.data).digest() == manifest.releases[0].sha256


async def test_a_model_with_another_hash_is_rejected(
    world: World, north: ScriptedGateway, operator: OperatorConfig, coordinator: Scripted
) -> None:
    await retain_version_2(world, north, coordinator, sha256=bytes(32))
    with pytest.raises(CommandFailedError, match="does not match the manifest"):
        await fetch_model(operator, timeout=PATIENCE)


@pytest.mark.long
async def test_a_model_that_a_revoked_coordinator_left_on_the_broker_is_rejected(
    world: World,
    north: ScriptedGateway,
    operator: OperatorConfig,
    coordinator: Scripted,
    keyring: Keyring,
    tmp_path: Path,
) -> None:
    await retain_version_2(world, north, coordinator)
    # Other tests share the key directory.
    copy = Keyring.load(shutil.copytree(keyring.directory, tmp_path / "keys"))
    copy.revoke(["coordinator"], now=unix_ms())
    await coordinator.say(Broadcast.REVOKED, copy.revocations() or b"")
    with pytest.raises(CommandFailedError, match="coordinator is revoked"):
        await fetch_model(operator, timeout=PATIENCE)
