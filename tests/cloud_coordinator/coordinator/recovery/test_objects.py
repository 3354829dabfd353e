"""Lost objects are rebuilt from the others at the start."""

from __future__ import annotations

from dataclasses import replace

import pytest
from fleetfed_testing.coordinator_harness import World, plain_rounds

from fleetfed.cloud_coordinator.coordinator.recovery.objects import assemble
from fleetfed.shared.errors import CorruptStateError, RemoteProtocolError
from fleetfed.shared.wire.messages import Command
from tests.cloud_coordinator.coordinator.recovery.restored import Start, train


@pytest.fixture
async def trained(start: Start) -> World:
    """A coordinator whose version 2 is published as version 1 and a patch."""
    world = start("own", rounds=plain_rounds(weight_cap=50, rounds=1))
    await world.ask(Command.RELEASE_HOLD)
    await train(world, 1)
    assert (world.manifest().full_version, len(world.manifest().patches)) == (1, 1)
    return world


@pytest.mark.long
async def test_a_corrupt_model_file_is_rebuilt_from_the_published_objects(trained: World) -> None:
    blobs, name = trained.coordinator.context.blobs, trained.store.versions(limit=1)[0].file
    assert name is not None
    file = blobs.get(name)
    blobs.path(name).write_bytes(file[:-1])
    await trained.restart()
    assert blobs.get(name) == file


async def test_version_with_missing_patch_is_published_in_full(trained: World) -> None:
    before = trained.manifest()
    trained.coordinator.context.blobs.remove(before.patches[-1].blob.digest)
    await trained.restart()
    after = trained.manifest()
    assert (after.version, after.full_version, after.sha256) == (2, 2, before.sha256)
    assert assemble(after, trained.coordinator.context.blobs).file


@pytest.mark.long
async def test_startup_fails_if_the_model_cannot_be_rebuilt(trained: World) -> None:
    name = trained.store.versions(limit=1)[0].file
    assert name is not None
    for each in (name, trained.manifest().full.digest):
        trained.coordinator.context.blobs.remove(each)
    with pytest.raises(CorruptStateError, match="cannot be rebuilt"):
        await trained.restart()


@pytest.mark.long
async def test_assembled_model_with_wrong_sha256_is_rejected(trained: World) -> None:
    manifest = trained.manifest()
    with pytest.raises(RemoteProtocolError, match="wrong SHA-256"):
        assemble(replace(manifest, sha256=bytes(32)), trained.coordinator.context.blobs)
