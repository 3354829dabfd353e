"""When a simulation standardizes the inputs of a Keras model."""

from __future__ import annotations

import numpy as np
import pytest

import fleetfed
from fleetfed.cli import app
from fleetfed.sdk.models import as_run
from fleetfed.shared.errors import ConfigError

pytestmark = [pytest.mark.tensorflow, pytest.mark.filterwarnings("ignore")]

X = np.random.default_rng(0).normal((1013, 20), (10, 1), (400, 2)).astype(np.float32)
Y = (X[:, 1] > 20).astype(np.int32)
DEVICES = [(X[:200], Y[:200]), (X[200:], Y[200:])]


@pytest.fixture
def classifier():
    import keras

    keras.utils.set_random_seed(1)
    model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(2, "softmax")])
    model.compile(keras.optimizers.Adam(0.05), "sparse_categorical_crossentropy")
    return model


def test_untrained_model_learns_from_raw_units_and_resumes_from_its_checkpoint(classifier, tmp_path, capsys):
    fleetfed.simulate(classifier, DEVICES, 2, checkpoint=tmp_path / "checkpoint")
    assert "now standardizes them" in capsys.readouterr().out
    run = fleetfed.simulate(classifier, DEVICES, 6, checkpoint=tmp_path / "checkpoint")
    assert "ends at round 2" in capsys.readouterr().out
    assert run.evaluate(X, Y)["accuracy"] > 0.9
    assert run.compare(progress=False).rows["central"].metrics["accuracy"] > 0.9


def test_statistics_describe_the_values_after_the_scale_of_a_data_table(classifier, tmp_path):
    np.savez(tmp_path / "data.npz", x=X, y=Y)
    run = fleetfed.simulate(classifier, [{"path": tmp_path / "data.npz", "scale": 0.5}] * 2, 1)
    assert run.card.inputs[0].mean == pytest.approx(X.mean(axis=0) / 2, rel=1e-3)


def test_trained_or_built_model_keeps_its_raw_inputs(classifier):
    assert not fleetfed.simulate(fleetfed.build(classifier), DEVICES, 1).card.inputs[0].std
    classifier.train_on_batch(X, Y)
    assert not fleetfed.simulate(classifier, DEVICES, 1).card.inputs[0].std


def test_replay_does_not_standardize(classifier, tmp_path, capsys):
    with pytest.raises(ConfigError, match=tmp_path.name):
        fleetfed.simulate(classifier, DEVICES, 1, replay=tmp_path)
    assert "standardizes" not in capsys.readouterr().out


def test_command_saves_the_standardized_model_and_says_to_deploy_it(classifier, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    classifier.save("net.keras")
    np.savez("data.npz", x=X, y=Y)
    assert app.run(["simulate", "net.keras", "data.npz", "--devices=2", "--rounds=1", "--out=trained.tflite"]) == 0
    assert "Pass the file from --out to `fleetfed init --model`" in capsys.readouterr().err
    assert as_run("trained.tflite").card.inputs[0].mean == pytest.approx((1013, 20), rel=0.01)
