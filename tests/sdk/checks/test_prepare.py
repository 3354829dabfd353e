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
PRIVACY = {"noise_multiplier": 1.0, "clip": 0.1, "participations": 1}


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


def test_batch_size_keeps_the_standardization(classifier):
    card = fleetfed.simulate(classifier, DEVICES, 1, batch_size=32).card
    assert card.batch == 32
    assert card.inputs[0].mean == pytest.approx((1013, 20), rel=0.01)
    by_default = fleetfed.simulate(classifier, DEVICES, 1)
    assert fleetfed.simulate(classifier, DEVICES, 1, batch_size=16).sha256 == by_default.sha256


def test_trained_or_built_model_keeps_its_raw_inputs(classifier):
    with pytest.warns(UserWarning, match="it is built already. Its inputs are far from 1"):
        assert not fleetfed.simulate(fleetfed.build(classifier), DEVICES, 1).card.inputs[0].std
    classifier.train_on_batch(X, Y)
    assert not fleetfed.simulate(classifier, DEVICES, 1).card.inputs[0].std


@pytest.mark.parametrize("base_options", [{"trainable": False}, {"use_bias": False}], ids=["frozen", "no bias"])
@pytest.mark.parametrize("is_autoencoder", [False, True])
def test_new_head_keeps_the_raw_inputs_of_a_base_that_may_be_trained(base_options, is_autoencoder):
    import keras

    head = keras.layers.Dense(2, None if is_autoencoder else "softmax")
    model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(3, **base_options), head])
    model.compile("sgd", "mse" if is_autoencoder else "sparse_categorical_crossentropy")
    card = fleetfed.simulate(model, [X[:200], X[200:]] if is_autoencoder else DEVICES, 1).card
    assert card.is_detector == is_autoencoder
    assert not card.inputs[0].std
    assert not card.scales_on_device


@pytest.mark.parametrize("settings", [{"privacy": PRIVACY}, {"policy": {"exact_statistics": False}}], ids=str)
def test_run_that_forbids_exact_statistics_warns_and_puts_none_into_the_model(classifier, settings):
    with pytest.warns(UserWarning, match="Build it with public statistics"):
        run = fleetfed.simulate(classifier, DEVICES * 3, 1, **settings)
    assert not run.card.inputs[0].mean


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
