"""Covers the step bound on the release that a device scores."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from fleetfed_testing.device_site import MODEL

from fleetfed.device.storage.records import model_of
from fleetfed.device.storage.store import DeviceStore
from fleetfed.shared.errors import RemoteProtocolError
from fleetfed.shared.model.table import read_weights, write_weights
from fleetfed.shared.trust.policy import Policy
from fleetfed.shared.wire.analytics import ComparisonQuery
from fleetfed.shared.wire.blobs import make_publishable
from fleetfed.shared.wire.messages import Manifest, Release
from fleetfed.shared.wire.metric import Metric
from tests.device.serving.releases import release_of
from tests.device.storage.test_store import fetched, manifest, with_version_one

POLICY = Policy(largest_step=0.25)


@pytest.fixture
def store(tmp_path: Path) -> Iterator[DeviceStore]:
    with closing(DeviceStore(tmp_path)) as opened:
        yield opened


def download(store: DeviceStore, version: int, distance: float) -> Manifest:
    table = MODEL.card.table
    moved = bytearray(MODEL.data)
    write_weights(moved, table, read_weights(MODEL.data, table) + np.float32(distance))
    file = bytes(moved)
    fetched(store, make_publishable(file))
    return manifest(version, file)


def activate(store: DeviceStore, version: int, distance: float) -> Release:
    release = release_of(download(store, version, distance), decided=1)
    store.keep_active(release)
    store.install_release(release)
    return release


def score(store: DeviceStore, release: Release, policy: Policy = POLICY) -> Path:
    query = ComparisonQuery(version=release.version, sha256=release.sha256, metric=Metric.ACCURACY)
    return store.release_to_score(query, store.models[0], policy)


@pytest.mark.parametrize("version", [1, 1000])
def test_release_beyond_one_step_is_scored_only_if_the_owners_vouch_for_it(store: DeviceStore, version: int) -> None:
    with_version_one(store)
    crafted = activate(store, version, 0.3)
    with pytest.raises(RemoteProtocolError, match="large_step"):
        score(store, crafted)
    assert score(store, crafted, replace(POLICY, models=(crafted.sha256,))).exists()


@pytest.mark.parametrize("was_held", [True, False])
def test_checked_release_is_scored_however_far_the_training_moves(store: DeviceStore, was_held: bool) -> None:
    with_version_one(store)
    release = activate(store, 1, 0.0 if was_held else -0.2)
    if not was_held:
        score(store, release)
    for version in (2, 3, 4):
        store.install(download(store, version, 0.2 * (version - 1)), policy=POLICY)
    store.close()
    with closing(DeviceStore(store.directory)) as restarted:
        assert score(restarted, release).exists()


def test_new_device_accepts_its_first_release_like_its_first_model(store: DeviceStore) -> None:
    store.keep_active(release_of(download(store, 1, 5.0), decided=1))
    with_version_one(store)
    assert score(store, activate(store, 1, 5.0)).exists()


def test_release_with_another_card_is_not_scored(store: DeviceStore) -> None:
    with_version_one(store)
    release = replace(activate(store, 1, 0.1), card=make_publishable(b"another card").ref)
    store.keep_active(release)
    with pytest.raises(RemoteProtocolError, match="not the active release"):
        score(store, release)


def test_corrupt_file_of_the_active_release_is_discarded(store: DeviceStore) -> None:
    with_version_one(store)
    release = activate(store, 1, 0.1)
    score(store, release).write_bytes(b"corrupt")
    store.discard_unusable_models()
    assert not store.has_files(model_of(release))
