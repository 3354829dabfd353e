"""Covers `simulate`, `quickstart` and `init`: one model and batch size give the same result, or a warning."""

from __future__ import annotations

import json
import warnings
from pathlib import Path

import numpy as np
import pytest
from fleetfed_testing.deployed import imported, perceptron

import fleetfed
from fleetfed.cli.app import run
from fleetfed.sdk.models import as_run
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.trust.invitation import parse_invitation

X = np.random.default_rng(0).standard_normal((3, 60, 3), np.float32)
Y = X.sum(axis=2, keepdims=True)
RAW_TARGETS = 500 + 100 * Y
INIT = "init acme --hub localhost --dir acme --out acme --model"


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_data(y):
    """Write the files of two devices and a validation set, and return the devices' files by ID."""
    Path("data").mkdir()
    for name, x, targets in zip(("a", "b", "validation"), X, y, strict=True):
        np.savez(f"data/{name}.npz", x=x, y=targets)
    return {name: f"data/{name}.npz" for name in "ab"}


def invited_model():
    files = parse_invitation(Path("acme/coordinator.invitation").read_text()).services[0].files
    return files["model.tflite"], ModelCard.decode(files["model.card"])


@pytest.fixture
def keras_file():
    import keras

    keras.utils.set_random_seed(1)
    model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(1)], name="net")
    model.compile("sgd", "mse")
    # With a random kernel, the model might beat the mean, and would then count as trained.
    model.layers[0].kernel.assign(np.full((3, 1), -0.1))
    model.save("net.keras")
    return model


@pytest.fixture
def built_file():
    """A trainable file with an untrained regression, for batches of 8."""
    graph = perceptron(3, 1)
    for tensor in graph.body.operators[0].inputs[1:]:
        graph.make_constant(tensor, np.zeros(graph.body.tensors[tensor].shape, np.float32))
    built = imported(graph, objective="regression", batch_size=8)
    return fleetfed.Run(model=built.data, card=built.card).save("net.tflite")


@pytest.mark.tensorflow
@pytest.mark.slow
@pytest.mark.parametrize("y", [Y, RAW_TARGETS], ids=["scaled", "raw"])
def test_keras_model_starts_and_trains_alike_on_every_route(keras_file, y, capsys):
    devices = write_data(y)
    trained = fleetfed.simulate(keras_file, devices, 1, batch_size=32, progress=False)
    assert trained.experiment is not None
    first = trained.experiment.initial.file
    assert (trained.card.batch, bool(trained.card.output.std)) == (32, y is RAW_TARGETS)
    assert fleetfed.simulate("net.keras", devices, 1, batch_size=32, progress=False).sha256 == trained.sha256

    options = ["net.keras", "data", "--batch-size=32", "--rounds=1", "--json"]
    assert run(["simulate", *options]) == 0
    assert json.loads(capsys.readouterr().out)["sha256"] == trained.sha256
    assert run(["quickstart", *options]) == 0
    in_fleet = json.loads(capsys.readouterr().out)["model_sha256"]
    assert Path("fleet/coordinator/model.tflite").read_bytes() == first
    as_in_quickstart = {name: {"path": path, "holdout": 0.1, "seed": 1} for name, path in devices.items()}
    start = fleetfed.Run(model=first, card=trained.experiment.initial.card)
    replayed = fleetfed.simulate(start, as_in_quickstart, 1, replay="fleet/coordinator/state", progress=False)
    assert replayed.sha256 == in_fleet

    assert run(f"{INIT} net.keras --batch-size 32 --validation data/validation.npz".split()) == 0
    file, card = invited_model()
    assert (card.batch, file) == (32, fleetfed.build(keras_file, batch_size=32).model)
    is_warned = "Its targets are far from 1" in capsys.readouterr().err
    assert (file == first, is_warned) == (y is Y, y is RAW_TARGETS)


@pytest.mark.tensorflow
def test_init_without_data_says_that_it_does_not_standardize(keras_file, capsys):
    assert run(f"{INIT} net.keras".split()) == 0
    assert "net.keras gets no standardization" in capsys.readouterr().err


@pytest.mark.long
@pytest.mark.parametrize(("y", "expected"), [(Y, 0), (RAW_TARGETS, 1)], ids=["scaled", "raw"])
def test_built_model_gets_one_warning_on_each_route_only_for_raw_targets(built_file, y, expected, capsys):
    devices = write_data(y)
    text = "Its targets are far from 1"
    with warnings.catch_warnings(record=True, action="always") as caught:
        fleetfed.simulate(built_file, devices, 1, progress=False)
        assert [warning.filename for warning in caught if text in str(warning.message)] == [__file__] * expected
        caught.clear()
        for command in (f"simulate {built_file} data --rounds 1", f"{INIT} {built_file} --validation data/a.npz"):
            assert run(command.split()) == 0
            assert capsys.readouterr().err.count(text) == expected
        assert not [warning for warning in caught if text in str(warning.message)]


@pytest.mark.long
def test_built_model_accepts_only_its_own_batch_size_on_each_route(built_file, capsys):
    devices = write_data(Y)
    message = "the batch size cannot be set to 16, because model model is built for 8"
    for model in (built_file, as_run(built_file)):
        assert fleetfed.simulate(model, devices, 1, batch_size=8, progress=False).card.batch == 8
        with pytest.raises(ConfigError, match=message):
            fleetfed.simulate(model, devices, 1, batch_size=16)
    for command in ("simulate {} data", "quickstart {} data", "model build {}", INIT + " {}"):
        assert run([*command.format(built_file).split(), "--batch-size=16"]) == 2
        assert message in capsys.readouterr().err
