"""Choose the version that applications on this device use, from the fleet's releases."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from fleetfed.device.serving.directory import ReleaseDirectory
from fleetfed.device.storage.records import HeldModel, model_of
from fleetfed.device.storage.store import DeviceStore
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.wire.messages import Release
from fleetfed.shared.wire.selection import release_for


@dataclass(frozen=True, slots=True)
class Choice:
    """The version for applications.

    Attributes:
        model: the version.
        card: its card; None if its file must be fetched first.
        path: its file.
        release: the fleet's decision.
    """

    model: HeldModel
    card: ModelCard | None
    path: Path
    release: Release


def choose(
    releases: tuple[Release, ...],
    store: DeviceStore,
    directory: ReleaseDirectory,
    *,
    device: str,
    site: str,
    labels: Mapping[str, str],
    reuse: bool = True,
) -> Choice | None:
    """Return the version for applications; None to leave the one that they use.

    Args:
        releases: the releases in the latest manifest.
        store: holds the models on this device.
        directory: holds the version that applications use, and those before it.
        device, site, labels: this device's id, site and labels.
        reuse: whether earlier releases in the directory may save a download. Which are there depends on the device's
            examples, so a download would show that it held a version back.
    """
    release = release_for(releases, device, site=site, labels=labels)
    if release is None or not store.models:
        return None
    model = model_of(release)
    path = store.model_path(model)
    current = directory.current()
    is_here = store.has_files(model)
    # A replayed manifest names an older decision.
    if (reuse or is_here) and directory.decided() > release.decided:
        return None
    for held in current.kept() if reuse and current is not None else ():
        if held.fleet_sha256 == release.sha256.hex():
            return Choice(model, ModelCard.decode(held.card.read_bytes()), held.fleet_model, release)
    return Choice(model, store.card(model) if is_here else None, path, release)
