"""An application finds anomalies with a real autoencoder, by the threshold that its device computes."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.device_site import Site, digest
from fleetfed_testing.small_models import decision_for, manifest_of

from fleetfed.device import CurrentModel, Examples
from fleetfed.device.config import DeviceConfig, DeviceEndpoint, PersonalConfig, ReleaseConfig
from fleetfed.device.serving import updater
from fleetfed.device.serving.release import Releases
from fleetfed.device.storage.records import HeldModel
from fleetfed.device.training.anomaly import describe_threshold
from fleetfed.device.training.tflite import TfliteTrainer
from fleetfed.models import zoo
from fleetfed.sdk.run import Run
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.runtime.interpreter import Adam, Model
from fleetfed.shared.model.table import write_weights
from tests.integration.test_tasks import model

CARD = model("autoencoder").card


def normal(examples: int, *, seed: int, noise: float = 0.05) -> Any:
    """Six readings of a machine that has two degrees of freedom."""
    rng, mixing = np.random.default_rng(seed), np.random.default_rng(0).normal(size=(2, 6))
    return (rng.normal(size=(examples, 2)) @ mixing + rng.normal(0, noise, (examples, 6))).astype(np.float32)


@pytest.fixture(scope="module")
def trained() -> bytes:
    file, x = bytearray(model("autoencoder").file), normal(400, seed=1)
    with Model(bytes(file), CARD) as runtime:
        for _ in range(30):
            runtime.train_epoch(x, np.empty((400, 0), np.float32), optimizer=Adam(lr=0.02), order=np.arange(400))
        write_weights(file, CARD.table, runtime.get_weights())
    return bytes(file)


def release(directory: Path, file: bytes, card: ModelCard = CARD, *, personal: Any = None, **settings: Any) -> Any:
    """Release a file as a device does whose examples are in ``directory``; return what an application opens."""
    data = DataConfig(path=directory)
    config = DeviceConfig(identity=directory, state=directory, broker=DeviceEndpoint(host="none"), data=data)
    (directory / "1.tflite").write_bytes(file)
    releases = Releases(
        ReleaseConfig(**settings), directory / "release", TfliteTrainer(config), lambda _: None, personal=personal
    )
    held = HeldModel(version=1, sha256=digest(file), card=bytes(16))
    releases.release(held, card, directory / "1.tflite", bool, decision=decision_for(held))
    return CurrentModel(directory / "release")


@pytest.mark.parametrize("noise", [0.05, 0.3])
@pytest.mark.long
def test_each_device_has_few_false_alarms_and_finds_faults(tmp_path: Path, trained: bytes, noise: float) -> None:
    Examples(tmp_path).extend(normal(2000, seed=2, noise=noise))
    current, new = release(tmp_path, trained), normal(2000, seed=3, noise=noise)
    assert current.anomaly(new).is_anomaly.mean() < 0.004
    faulty = normal(500, seed=4, noise=10 * noise)
    assert current.anomaly(faulty).is_anomaly.mean() > 0.95
    one = current.anomaly(new[0])
    assert one.error == pytest.approx(np.square(current.predict(new[0]) - new[0]).mean())
    assert [bool(each) for each in (one, current.anomaly(faulty[0]), current.anomaly([np.nan] * 6))] == [0, 1, 1]
    assert current.anomaly(new[0], threshold=0).is_anomaly is True
    assert 0.001 < release(tmp_path, trained, anomaly_margin=1).anomaly(new).is_anomaly.mean() < 0.025


@pytest.mark.long
def test_personal_layers_get_their_own_threshold(tmp_path: Path) -> None:
    Examples(tmp_path).extend(normal(1000, seed=2))
    current = release(tmp_path, model("autoencoder").file, personal=PersonalConfig(batches=100))
    assert current.about["anomaly"]["threshold"] < current.about["fleet"]["anomaly"]["threshold"] / 2
    assert current.anomaly(normal(1000, seed=3)).is_anomaly.mean() < 0.03


def test_a_device_that_gets_examples_after_the_release_computes_a_threshold(
    site: Site, trained: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(updater, "FIRST_RELEASE_RECHECK_DELAY_MS", 50)
    monkeypatch.setattr("fleetfed.device.worker.RETRY_SECONDS", 0.05)
    examples, directory = Examples(site.directory / "examples"), site.directory / "state/release"
    site.gateway.publish_model(*manifest_of(trained, CARD, version=1, sha256=digest(trained)))
    site.thread(text='[data]\npath = "examples"')
    site.wait_status(lambda status: status["release"]["version"] == 1)
    current = CurrentModel(directory)
    with pytest.raises(ConfigError, match="no anomaly threshold yet"):
        current.anomaly(np.zeros(6))

    def calibrated_on() -> int:
        return (json.loads((directory / "model.json").read_text())["anomaly"] or {}).get("examples", 0)

    examples.extend(normal(100, seed=2))
    site.gateway.wait(lambda: calibrated_on() > 0)
    examples.extend(normal(900, seed=3))
    site.gateway.wait(lambda: calibrated_on() > 100)
    assert current.anomaly(normal(1, seed=4, noise=1)[0])


def test_anomaly_detection_rejects_a_model_that_is_not_an_autoencoder(tmp_path: Path) -> None:
    digits = zoo.load("digits")
    with pytest.raises(ConfigError, match="needs an autoencoder"):
        release(tmp_path, digits.data, digits.card).anomaly(np.zeros((8, 8, 1)))


@pytest.mark.parametrize(("examples", "threshold"), [(4, None), (20, 20), (99, 99), (199, 198), (1000, 991)])
def test_the_threshold_is_the_conformal_quantile(examples: int, threshold: int | None) -> None:
    found = describe_threshold(np.arange(examples, 0, -1.0), 1.0)
    assert (found and found["threshold"]) == threshold


@pytest.mark.long
def test_a_standardizing_model_has_errors_and_threshold_in_standard_deviations(tmp_path: Path, trained: bytes) -> None:
    std = (0.01, 1.0, 1.0, 1.0, 1.0, 100.0)
    card = replace(CARD, inputs=(replace(CARD.inputs[0], mean=(0.0,) * 6, std=std),))
    Examples(tmp_path).extend(normal(2000, seed=2))
    current, new = release(tmp_path, trained, card, anomaly_margin=1), normal(2000, seed=3)
    found = current.anomaly(new)
    assert found.error == pytest.approx(np.square((current.predict(new) - new) / std).mean(axis=1), rel=1e-4)
    assert 0.001 < found.is_anomaly.mean() < 0.025


@pytest.mark.filterwarnings("ignore:.*own statistics")
def test_a_run_and_a_device_have_the_same_threshold_by_default(tmp_path: Path, trained: bytes) -> None:
    Examples(tmp_path).extend(x := normal(200, seed=2))
    simulated = Run(model=trained, card=CARD).anomaly(x, normal=tmp_path, holdout=DataConfig().holdout)
    assert simulated.threshold == pytest.approx(release(tmp_path, trained).anomaly(x).threshold)


def test_a_run_warns_if_its_detector_does_not_use_each_machines_statistics(trained: bytes) -> None:
    x = 230 + normal(100, seed=2)
    with pytest.warns(UserWarning, match='standardize="device"'):
        Run(model=trained, card=CARD).anomaly(x, normal=x)
