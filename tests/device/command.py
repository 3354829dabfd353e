"""Run `fleetfed-device` in this process, and give it a model."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from fleetfed_testing.small_models import manifest_of

from fleetfed.device import cli
from fleetfed.device.storage.store import DeviceStore
from fleetfed.models import zoo
from fleetfed.models.builder import BuiltModel
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.trust.policy import Policy
from fleetfed.shared.wire.messages import Manifest


def install_model(directory: Path, model: BuiltModel | None = None) -> tuple[Manifest, ModelCard]:
    import hashlib

    model = model or zoo.load("digits", seed=1)
    store = DeviceStore(directory / "state")
    manifest, blobs = manifest_of(model.data, model.card, version=3, sha256=hashlib.sha256(model.data).digest())
    for blob in blobs:
        for index in range(len(blob.ref.parts) // 16):
            store.downloads.write_chunk(blob.ref, index * blob.ref.chunk, blob.chunk(index))
    store.install_card(manifest.card, Policy())
    store.install(manifest, policy=Policy())
    store.close()
    return manifest, model.card


def run(*arguments: Any) -> int:
    return cli.main([str(each) for each in arguments])
