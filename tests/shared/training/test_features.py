"""A frozen base runs once per example, and the cache changes no result."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from fleetfed_testing.pretrained import CARD, FILE, X, Y, entries, task, trainer

import fleetfed
from fleetfed.device.config import PersonalConfig
from fleetfed.device.training.data import TrainingData
from fleetfed.device.training.trainer import Signals
from fleetfed.device.training.work import Tune
from fleetfed.models.export.inference import inference_card, make_inference_file
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.training import feature_store, features

assert CARD.features
OTHER_BASE = replace(CARD, features=replace(CARD.features, sha256=bytes(32)))


@pytest.fixture
def passes(monkeypatch):
    """Returns how many examples have passed the base since the last call."""
    counts, run = [], Model.features

    def counted(model, x):
        counts.append(len(x))
        return run(model, x)

    monkeypatch.setattr(Model, "features", counted)
    return lambda: sum(counts.pop() for _ in list(counts))


@pytest.fixture
def train(tmp_path):
    """Starts a device, and returns its update."""
    np.savez(path := tmp_path / "data.npz", x=X, y=Y)
    return lambda card=CARD, **data: trainer(tmp_path, path=path, **data).train(task(tmp_path, card)).delta.tobytes()


def test_restarted_device_sends_the_same_update_without_running_the_base(train, passes, tmp_path, monkeypatch):
    first = train()
    file = (tmp_path / "features.db").stat()
    assert (passes(), train(), passes(), file.st_mode & 0o777) == (40, first, 0, 0o600)
    assert (tmp_path / "features.db").stat().st_mtime_ns == file.st_mtime_ns
    monkeypatch.setattr(TrainingData, "batches", lambda *_: features.uncached)
    assert (train(), passes()) == (first, 80)


def test_evaluation_metrics_releases_and_personal_layers_use_the_cache(train, passes, tmp_path):
    train()
    device, work = trainer(tmp_path, path=tmp_path / "data.npz"), task(tmp_path)
    assert device.evaluate(work).examples == len(device.measure(CARD, work.model, lambda: False))
    assert Tune(CARD, work.model, PersonalConfig(batches=2))(device, Signals())
    ((outputs, _, _),) = device.predict_holdout(work)
    assert passes() == 40
    x, _ = device.data.read(CARD)[1].batch(np.arange(len(outputs)))
    np.testing.assert_allclose(outputs, Model(FILE, CARD).infer(x), atol=1e-5)


def test_base_runs_again_only_for_changed_inputs(train, passes, tmp_path):
    train()
    np.savez(tmp_path / "data.npz", x=np.concatenate([X[:9:-1], X[:3] // 2]), y=Y[:33])
    train()
    assert (passes(), entries(tmp_path)) == (40 + 3, 33)
    train(scale=0.002)
    assert (passes(), entries(tmp_path)) == (33, 33)


def test_replaced_base_evicts_the_features_but_measuring_an_old_release_does_not(train, passes, tmp_path):
    train()
    train(OTHER_BASE)
    assert (passes(), entries(tmp_path)) == (80, 40)
    scores = trainer(tmp_path, path=tmp_path / "data.npz").measure(CARD, task(tmp_path).model, lambda: False)
    train(OTHER_BASE)
    assert passes() == len(scores)


@pytest.mark.parametrize(
    "damage",
    [
        lambda data: b"",
        lambda data: data[: len(data) // 2],
        lambda data: b"x" * len(data),
        lambda data: data.replace(b"\x3f", b"\x3e"),
        lambda data: data.replace(b"value BLOB", b"vague BLOB"),
    ],
)
@pytest.mark.long
def test_corrupt_cache_changes_no_update_and_is_rebuilt(train, passes, tmp_path, damage):
    first, file = train(), tmp_path / "features.db"
    file.write_bytes(damage(file.read_bytes()))
    assert train() == train() == first
    assert passes()
    assert (train(), passes()) == (first, 0)


def test_full_or_unwritable_disk_changes_no_update(train, tmp_path, monkeypatch):
    first, file = train(), tmp_path / "features.db"
    file.unlink()
    monkeypatch.setattr(feature_store, "DISK_RESERVE_BYTES", 1 << 60)
    assert (train(), entries(tmp_path)) == (first, 0)
    file.unlink()
    file.mkdir()
    assert train() == first


def test_features_of_a_sensor_stay_in_bounded_memory(passes, tmp_path, monkeypatch):
    monkeypatch.setattr(features, "_MAX_MEMORY_STORE_BYTES", 30 * 264)
    device = trainer(tmp_path, function="fleetfed_testing.pretrained:sensor")
    device.train(task(tmp_path))
    device.train(task(tmp_path))
    assert passes() == 30 + 4 * 10
    assert not list(tmp_path.glob("features*"))


@pytest.mark.long_cases
@pytest.mark.parametrize("settings", [{}, {"privacy": {"noise_multiplier": 1.0}}])
@pytest.mark.filterwarnings("ignore")
def test_simulation_runs_the_base_once_per_example_of_devices_and_validation(passes, tmp_path, settings):
    devices = [(X[at::5], Y[at::5]) for at in range(5)]
    run = fleetfed.simulate(task(tmp_path).model, devices, 2, validation=(X[:7], Y[:7]), progress=False, **settings)
    assert ([row["contributors"] for row in run.history], passes()) == ([5, 5], 47)


def test_export_has_one_signature_and_the_same_outputs():
    card, x = inference_card(file := make_inference_file(FILE), CARD), X.astype(np.float32) / 255
    card.validate()
    np.testing.assert_allclose(Model(file, card).infer(x), Model(FILE, CARD).infer(x), atol=1e-5)
