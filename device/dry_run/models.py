"""Test the delivery of a model to the device, and its release to applications."""

from __future__ import annotations

import hashlib
import shlex
import sys
from dataclasses import replace
from typing import Final

import numpy as np

from fleetfed.device.config import ReleaseConfig
from fleetfed.device.dry_run.fleet import ScriptedFleet, Subject, scripted_fleet
from fleetfed.device.dry_run.rounds import SyntheticTrainer
from fleetfed.device.dry_run.watch import JobFailedError
from fleetfed.device.serving.current_model import CurrentModel
from fleetfed.device.training.supervisor import AnyTrainer
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.runtime.installed import load_runtime
from fleetfed.shared.patch.delta import assemble_patch
from fleetfed.shared.patch.file_patch import make_file_patch
from fleetfed.shared.system import health
from fleetfed.shared.wire.blobs import make_publishable
from fleetfed.shared.wire.messages import Manifest, PatchRef, Release

_PATCH_QUANTIZATION_STEP: Final = 1e-4
_MAX_PATCH_VALUES_PER_TENSOR: Final = 1024
"""A larger tensor is patched with a sketch."""
_RELEASE_TIMEOUT_SECONDS: Final = 300.0
"""The timeout is long, because the check of a release runs the real model on up to a hundred examples."""
_ACCEPT_ALL_RELEASE_TOLERANCE: Final = 100.0
"""Every version must pass, because a custom trainer may score the same file differently each time."""


def try_patching(subject: Subject) -> None:
    """Let the device download its model, apply a round's patch, and apply a file patch.

    Raises:
        FleetFedError: A version is missing or wrong. A broken FleetFed release may also raise anything else.
    """
    card = subject.card
    tensors = []
    for index, slot in enumerate(card.tensors):
        # A moving variance must not become negative.
        scale = np.float32(0 if index in card.statistics else _PATCH_QUANTIZATION_STEP)
        values = np.arange(min(slot.size, _MAX_PATCH_VALUES_PER_TENSOR), dtype=np.int16) % 7 - 3
        tensors.append((scale, values))
    patch, target = assemble_patch(subject.file.read_bytes(), card.table, tensors)
    with scripted_fleet(subject, SyntheticTrainer()) as fleet:
        manifest = _patch(fleet, fleet.install_first(subject), patch, target)
        # The device would reuse a file that it still has, so the last version must be a third file.
        base = bytes(target)
        target[card.table.tensors[0].offset] ^= 1
        patch = make_file_patch(base, bytes(target))
        del base
        _patch(fleet, manifest, patch, target)


def _patch(fleet: ScriptedFleet, before: Manifest, patch: bytes, target: bytearray) -> Manifest:
    reference = PatchRef(
        base_version=before.version,
        base_sha256=before.sha256,
        target_version=before.version + 1,
        target_sha256=hashlib.sha256(target).digest(),
        blob=fleet.retain(make_publishable(patch, level=1)),
    )
    manifest = fleet.install_next(before, sha256=reference.target_sha256, patches=(*before.patches, reference))
    if fleet.store.model_path(fleet.store.models[0]).read_bytes() != target:
        raise JobFailedError("the patched model differs from the file that the patch was made for")
    return manifest


def try_serving(subject: Subject, trainer: AnyTrainer) -> None:
    """Let the device check and release two versions, and use each as an application would. This closes the trainer.

    Raises:
        FleetFedError: A release is missing or does not run. Broken code may raise any other error.
    """
    config = subject.config
    # The owner's command could restart an application, so it is replaced by a command that does nothing.
    command = shlex.join([sys.executable, "-S", "-c", "pass"]) if config.release.on_model else ""
    # There is no group, because no other account may enter the temporary directory.
    release = ReleaseConfig(on_model=command, tolerance=_ACCEPT_ALL_RELEASE_TOLERANCE)
    personal = replace(config.personal, batches=1) if config.personal else None
    with scripted_fleet(subject, trainer, release=release, personal=personal, trainer=config.trainer) as fleet:
        directory = fleet.store.directory / "release"
        application = CurrentModel(directory)
        manifest = fleet.install_first(subject)
        # A second release takes a different code path, because it is compared with the first.
        for _ in range(2):
            manifest = _release(fleet, manifest)
            if _can_load(subject.card):
                _use(application, subject.card, manifest.version)
            if command:
                mark = (directory / "model.json").resolve().with_name("told")
                fleet.watch.wait(mark.exists, "run the command after a release")


def _can_load(card: ModelCard) -> bool:
    """Return whether `CurrentModel` can load this model. A device with another trainer may lack the TFLite runtime."""
    if not card.signatures:
        return card.suffix != ".tflite"
    try:
        load_runtime()
    except ConfigError:
        return False
    return True


def _use(application: CurrentModel, card: ModelCard, version: int) -> None:
    application.latest()
    if application.version != version:
        raise JobFailedError(f"applications do not get the latest release. {application.problem}")
    # Loading has already run the graph once. Sensor models skip `predict`: they need a calibrated machine's values.
    if card.signatures and card.series is None and not card.scales_on_device:
        application.predict(
            {model_input.name: np.zeros(model_input.shape, model_input.dtype) for model_input in card.inputs}
        )


def _release(fleet: ScriptedFleet, before: Manifest) -> Manifest:
    version = before.version + 1
    release = Release(version=version, sha256=before.sha256, card=before.card, file=before.full, decided=fleet.now())
    manifest = fleet.install_next(before, releases=(release,))
    status = fleet.store.directory / "status.json"
    fleet.watch.wait(
        lambda: health.read(status)["release"]["version"] == version, "release a model", _RELEASE_TIMEOUT_SECONDS
    )
    return manifest
