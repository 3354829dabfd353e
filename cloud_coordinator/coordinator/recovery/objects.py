"""Repair stored objects: rebuild a model from its published parts, or the parts from the model."""

from __future__ import annotations

import hashlib
import logging
from contextlib import suppress
from dataclasses import replace

from fleetfed.cloud_coordinator.coordinator.publishing.retained import MANIFEST_DOCUMENT, refs_of
from fleetfed.cloud_coordinator.coordinator.release.registry import ModelRegistry
from fleetfed.cloud_coordinator.coordinator.storage.store import decode_stored_message
from fleetfed.cloud_coordinator.coordinator.training.operator_versions import SourceModel
from fleetfed.cloud_coordinator.coordinator.training.versions import MAX_RECENT_VERSIONS
from fleetfed.shared.errors import ConfigError, CorruptStateError, RejectReason, RemoteProtocolError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.patch.delta import apply_patch
from fleetfed.shared.system.blobstore import BlobStore
from fleetfed.shared.wire.messages import Manifest

_log = logging.getLogger(__name__)


def assemble(manifest: Manifest, blobs: BlobStore) -> SourceModel:
    """Return the model of a manifest, made of its published objects in ``blobs``.

    Raises:
        RemoteProtocolError: An object is missing, or the objects do not make the file that the manifest names.
    """
    encoded_card = blobs.unpack(manifest.card)
    file = blobs.unpack(manifest.full)
    card = ModelCard.decode(encoded_card)
    for patch in manifest.patches:
        if patch.base_version >= manifest.full_version:
            file = bytes(apply_patch(file, card.table, blobs.unpack(patch.blob)))
    if hashlib.sha256(file).digest() != manifest.sha256:
        raise RemoteProtocolError(RejectReason.BODY_MISMATCH, f"version {manifest.version} has the wrong SHA-256 hash")
    return SourceModel(file=file, card=card, encoded_card=encoded_card)


def repair(registry: ModelRegistry) -> None:
    """Delete corrupt objects, and rebuild those that the latest version needs; call it before anything is published.

    An old version whose file is corrupt is no longer kept. A corrupt optimizer state starts again from zero.
    A release that cannot be rebuilt is no longer offered, and the status says so.

    Raises:
        CorruptStateError: The latest model cannot be rebuilt.
    """
    store = registry.context.store
    blobs = registry.context.blobs
    versions = registry.versions
    corrupt = blobs.discard_corrupt()
    stored = store.document(MANIFEST_DOCUMENT)
    if stored is None and versions.recent:
        # `discard_unknown` has deleted a manifest from a newer FleetFed version, so sign a new one.
        registry.store_manifest(registry.context.clock())
        stored = store.document(MANIFEST_DOCUMENT)
    if stored is None:
        return
    manifest = decode_stored_message(stored, Manifest)[0]
    latest = versions.recent[0]
    if latest.file is None or latest.sha256 != manifest.sha256:
        raise CorruptStateError(f"version {latest.version} does not match its manifest")
    for name in (latest.file, latest.card):
        if not blobs.has(name):
            with suppress(RemoteProtocolError):
                source = assemble(manifest, blobs)
                blobs.put(source.file, source.encoded_card)
        if not blobs.has(name):
            raise CorruptStateError("the latest model cannot be rebuilt", blobs.path(name))
    with store.transaction():
        if lost := [name for name in (*corrupt, latest.state) if name and not blobs.has(name)]:
            store.forget_objects(lost)
            versions.recent = store.versions(limit=MAX_RECENT_VERSIONS)
        if not all(blobs.has(ref.digest) for ref in refs_of(manifest)):
            _publish_full_file(registry)


def _publish_full_file(registry: ModelRegistry) -> None:
    """Compress the latest version and the releases again. A patch cannot be made again, so the manifest omits it."""
    store = registry.context.store
    versions = registry.versions
    for release in registry.releases.named:
        if record := store.version(release.version):
            with suppress(ConfigError):
                versions.release_of(record)
    full_release = versions.release_of(versions.recent[0])
    versions.recent[0] = replace(versions.recent[0], full_ref=full_release.file, card_ref=full_release.card)
    store.update_version(versions.recent[0])
    registry.store_manifest(registry.context.clock())
    _log.warning(
        "version %d is published again as a full file, because one of its objects was lost", full_release.version
    )
