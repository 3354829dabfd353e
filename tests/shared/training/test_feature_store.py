"""The file of features is bounded, and keeps no byte of a deleted example."""

from __future__ import annotations

import time

import numpy as np
import pytest
from fleetfed_testing.pretrained import X, Y, on_disk, task, trainer

from fleetfed.device import Examples
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.training.feature_store import FeatureStore
from tests.shared.data.examples import write_image


def swept(state, path):
    FeatureStore(state / "features.db", DataConfig(path=path)).sweep(check=True)
    return on_disk(state)


def test_forget_retention_and_expiry_remove_exactly_their_examples(tmp_path, monkeypatch):
    examples = Examples(path := tmp_path / "examples", keep=30, keep_days=1)
    # The first example has no valid class, so the others move up when they are loaded.
    examples.extend(X[:30], np.r_[9, Y[1:30]])
    trainer(tmp_path, path=path).train(task(tmp_path))
    examples.extend(X[30:], Y[30:])
    assert swept(tmp_path, path) == list(range(10, 30))
    examples.forget(label=0)
    assert swept(tmp_path, path) == [row for row in range(10, 30) if Y[row]]
    later = time.time() + 90_000
    monkeypatch.setattr(time, "time", lambda: later)
    assert swept(tmp_path, path) == []


def test_deleted_image_loses_its_features_and_the_others_keep_theirs(tmp_path):
    path = tmp_path / "photos"
    for row in range(5):
        write_image(path / f"{Y[row]}/{row}.png", X[row])
    trainer(tmp_path, path=path).train(task(tmp_path))
    (path / "1/1.png").unlink()
    assert swept(tmp_path, path) == [0, 2, 3, 4]


def test_processed_examples_survive_an_addition_but_no_deletion(tmp_path):
    examples = Examples(path := tmp_path / "examples")
    examples.extend(X[:8], Y[:8])
    trainer(tmp_path, path=path, processing="fleetfed_testing.pretrained:reverse").train(task(tmp_path))
    examples.add(X[8], Y[8])
    assert swept(tmp_path, path) == list(range(8))
    examples.forget(label=1)
    assert swept(tmp_path, path) == []


@pytest.mark.parametrize("remove", [lambda path: path.unlink(), lambda path: np.savez(path, x=X[1:], y=Y[1:])])
def test_examples_of_a_file_survive_an_addition_but_no_deletion(tmp_path, remove):
    np.savez(path := tmp_path / "data.npz", x=X[:8], y=Y[:8])
    trainer(tmp_path, path=path).train(task(tmp_path))
    np.savez(path, x=X, y=Y)
    assert swept(tmp_path, path) == list(range(8))
    remove(path)
    assert swept(tmp_path, path) == []


def test_room_ends_at_the_limit_and_returns_when_entries_are_deleted(tmp_path):
    store = FeatureStore(tmp_path / "features.db", DataConfig(max_mib=1))
    store.claim(b"base", [], None)
    empty = store.free_bytes()
    store.put([(b"key", 1, bytes(1 << 20))])
    assert store.free_bytes() <= 0 < empty
    store.claim(b"base", [], None)
    assert store.free_bytes() == empty
