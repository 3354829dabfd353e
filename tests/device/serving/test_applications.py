"""Which release is meant for a device, and whether its file must be fetched."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.device_site import CARD, MODEL, digest
from fleetfed_testing.small_models import manifest_of

from fleetfed.device.serving.applications import choose_release
from fleetfed.device.serving.directory import ReleaseDirectory
from fleetfed.device.storage.store import DeviceStore
from fleetfed.models import zoo
from fleetfed.shared.trust.policy import Policy
from fleetfed.shared.wire.envelope import Digest
from fleetfed.shared.wire.messages import Manifest, Release
from fleetfed.shared.wire.selection import is_for, is_selected
from tests.device.serving.releases import release_of


def test_current_and_previous_releases_are_not_downloaded_again(tmp_path: Path) -> None:
    """Although the device itself only keeps the two latest versions."""
    directory, store = ReleaseDirectory(tmp_path / "release"), DeviceStore(tmp_path / "state")
    latest, card = manifest_of(b"latest", CARD, version=9, sha256=digest(b"latest"))
    store.downloads.write_chunk(latest.card, 0, card[0].chunk(0))
    store.install_card(latest.card, Policy())
    store._commit_model(latest)
    releases = []
    for version, data in enumerate((b"first", b"second", b"third", b"fourth"), 1):
        manifest, _ = manifest_of(data, CARD, version=version, sha256=digest(data))
        releases.append(release_of(manifest, decided=version + 10))
        (tmp_path / "file").write_bytes(data)
        about = {"version": version, "sha256": digest(data).hex(), "suffix": ".tflite"}
        directory.put(tmp_path / "file", CARD.encode(), about)
        (tmp_path / "file").unlink()
    here = []
    for release in releases:
        choice = choose_release((release,), store, directory, device="d", site="", labels={})
        assert choice is not None
        here.append(choice.card is not None)
    assert here == [False, True, True, True]
    store.close()


@pytest.mark.parametrize(
    ("stage", "expected"),
    [
        ({}, True),
        ({"labels": {"class": "pi5"}}, True),
        ({"labels": {"class": "pi3"}}, False),
        ({"sites": ("north", "south")}, True),
        ({"sites": ("south",)}, False),
        ({"fraction": 0.0}, False),
    ],
)
def test_release_applies_only_to_devices_selected_by_its_stage(
    site_manifest: Manifest, stage: Any, expected: bool
) -> None:
    release = release_of(site_manifest, decided=1, **stage)
    assert is_for(release, "d-1", site="north", labels={"class": "pi5", "ward": "3"}) is expected


def test_larger_rollout_fraction_includes_all_devices_of_a_smaller_one(site_manifest: Manifest) -> None:
    devices = [f"d-{number}" for number in range(300)]
    stages = (release_of(site_manifest, decided=1, fraction=part) for part in (0.1, 0.5))
    small, large = ({each for each in devices if is_for(stage, each, site="", labels={})} for stage in stages)
    assert small < large
    assert small == {each for each in devices if is_selected(Digest(site_manifest.sha256), each, 0.1)}


@pytest.fixture
def site_manifest() -> Manifest:
    return manifest_of(MODEL.data, CARD, version=1, sha256=digest(MODEL.data))[0]


@pytest.mark.parametrize("accepted", [False, True])
def test_downloads_do_not_reveal_which_release_was_held_back(tmp_path: Path, accepted: bool) -> None:
    directory, store = ReleaseDirectory(tmp_path / "release"), DeviceStore(tmp_path / "state")

    def install(version: int) -> Release:
        data = zoo.load("digits", seed=version).data
        manifest, blobs = manifest_of(data, CARD, version=version, sha256=digest(data))
        store.downloads.put(*(blob.data for blob in blobs))
        store.install_card(manifest.card, Policy())
        store.install(manifest, policy=Policy())
        return release_of(manifest, decided=version)

    def is_fetched(release: Release) -> bool:
        choice = choose_release((release,), store, directory, device="d", site="", labels={}, reuse=False)
        assert choice is not None
        if choice.card is not None:
            store.keep_release(choice.model)
        return choice.card is None

    question = install(1)
    assert not is_fetched(question)
    if accepted:
        about = {"version": 1, "sha256": question.sha256.hex(), "suffix": ".tflite"}
        directory.put(store.model_path(store.models[0]), CARD.encode(), about)
    later = [install(version) for version in (2, 3, 4)]
    assert not is_fetched(question), "it stays while it is the release"
    assert not is_fetched(later[-1])
    install(5)
    assert is_fetched(question)
    store.close()
