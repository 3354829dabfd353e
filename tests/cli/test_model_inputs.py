"""Covers that the commands put a model's columns into its card, and name a file that devices would reject."""

from pathlib import Path

import numpy as np
import pytest
from fleetfed_testing.command_line import call
from fleetfed_testing.small_graphs import Writer

import fleetfed
from fleetfed.cli.app import run
from fleetfed.cli.options.servers import read_inputs
from fleetfed.models.assembly import size
from fleetfed.models.export.graph import encode
from fleetfed.shared.model.card import ModelCard

NAMES = ["warmth", "humidity", "light", "co2"]


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rng = np.random.default_rng(0)
    x = rng.normal(size=(100, 4))
    np.savetxt("d.csv", np.c_[x, x[:, :3].argmax(1)], "%g", ",", header=",".join([*NAMES, "label"]), comments="")
    trained = 3 * np.eye(3, 4), np.array([0.1, 0, -0.1])
    for name, layer in {"trained": trained, "new": (rng.uniform(-0.9, 0.9, (3, 4)), np.zeros(3))}.items():
        write = Writer(1, 4)
        weights = (values.astype(np.float32) for values in layer)
        write("FULLY_CONNECTED", 0, *weights, shape=(1, 3), options="FullyConnected")
        Path(f"{name}.tflite").write_bytes(encode(write.graph.model))


def build(capsys, name, *options):
    return call(capsys, "model", "build", f"{name}.tflite", "--objective", "classification", *options)


@pytest.mark.long
def test_only_an_untrained_model_takes_the_columns_of_its_data(capsys):
    code, said = build(capsys, "new", "--data", "d.csv")
    assert (code, list(ModelCard.decode(Path(said["card"]).read_bytes()).inputs[0].columns)) == (0, NAMES)
    assert list(ModelCard.decode(read_inputs("new.tflite", Path("d.csv"))["model.card"]).inputs[0].columns) == NAMES
    code, said = build(capsys, "trained", "--data", "d.csv")
    assert code == 2
    assert "--columns warmth,humidity,light,co2" in said["detail"]


@pytest.mark.long
def test_simulation_of_a_trained_model_needs_its_columns(capsys):
    model = build(capsys, "trained")[1]["model"]
    arguments = "simulate", model, "d.csv", "--devices", 2, "--rounds", 1
    assert "--columns warmth,humidity,light,co2" in call(capsys, *arguments)[1]["detail"]
    assert call(capsys, *arguments, "--columns", ",".join(NAMES))[0] == 0


def test_model_that_default_devices_reject_is_named(capsys, monkeypatch):
    assert "warnings" not in call(capsys, "model", "build", "digits")[1]
    monkeypatch.setattr(size, "DEFAULT_MAX_FILE_BYTES", 1000)
    advice = "run.max_model_mib to at least 1 "
    assert advice in call(capsys, "model", "build", "digits")[1]["warnings"][0]
    assert run(["model", "build", "digits"]) == 0
    assert advice in capsys.readouterr().err
    read_inputs("models/digits.tflite", None)
    assert advice in capsys.readouterr().err
    run(["model", "publish", "models/digits.tflite", "--config", "missing.toml"])
    assert advice in capsys.readouterr().err
    with pytest.warns(UserWarning, match=advice):
        fleetfed.build("digits")


@pytest.mark.parametrize("command", ["check", "build"])
def test_command_has_the_column_options_that_it_recommends(capsys, command):
    header, *lines = Path("d.csv").read_text().replace("label", "kind").splitlines()
    Path("d.csv").write_text(f"place,{header}\n" + "".join(f"hall,{line}\n" for line in lines))
    arguments = "model", command, "new.tflite", "--objective", "classification", "--data", "d.csv"
    if command == "check":
        assert "--ignore" in call(capsys, *arguments, "--label-column", "kind")[1]["detail"]
    assert call(capsys, *arguments, "--label-column", "kind", "--ignore", "place")[0] == 0
