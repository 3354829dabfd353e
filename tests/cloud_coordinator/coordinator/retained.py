"""Read the coordinator's state, and its model from the retained topics."""

from __future__ import annotations

import hashlib

from fleetfed_testing.coordinator_harness import World

from fleetfed.shared.control.states import State
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.patch.delta import apply_patch
from fleetfed.shared.wire.blobs import part_count, unwrap
from fleetfed.shared.wire.messages import BlobRef


def state(world: World) -> State:
    return world.coordinator.machine.state


def fetch(world: World, ref: BlobRef) -> bytes:
    """An object from the retained chunks."""
    topics = (world.topics.blob(ref.digest, index) for index in range(part_count(ref)))
    return unwrap(ref, b"".join(world.sent.retained[topic] for topic in topics))


def download(world: World) -> bytes:
    """What a device without any model makes of the retained topics."""
    manifest = world.manifest()
    table = ModelCard.decode(fetch(world, manifest.card)).table
    file, version = fetch(world, manifest.full), manifest.full_version
    assert hashlib.sha256(file).digest() == manifest.full_sha256
    for patch in manifest.patches:
        if patch.base_version == version:
            file = bytes(apply_patch(file, table, fetch(world, patch.blob)))
            version = patch.target_version
    assert hashlib.sha256(file).digest() == manifest.sha256
    assert version == manifest.version
    return file
