"""`fleetfed simulate` on a few digits."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest
from fleetfed_testing.deployed import imported, perceptron
from fleetfed_testing.simulated_digits import X, Y, run

from fleetfed.cli import app
from fleetfed.sdk.models import as_run


@pytest.mark.long
def test_simulate_command_saves_the_model_whose_hash_it_reports(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    out = tmp_path / "out.tflite"
    assert app.run(["simulate", "digits", "digits", "--rounds=1", "--set=max_steps=1", f"--out={out}", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["sha256"] == as_run(out).sha256


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:round ")
def test_simulate_command_warns_if_it_makes_a_trained_file_worse(tmp_path: Path) -> None:
    model = run(3, optimizer="adam", learning_rate=0.01, epochs=3).save(tmp_path / "trained.tflite")
    with pytest.warns(UserWarning, match="worse than the initial model: balanced_accuracy went from"):
        assert app.run(["simulate", str(model), "digits", "--rounds=1", "--set=learning_rate=3"]) == 0


@pytest.mark.long
def test_ending_of_an_untrained_model_begins_with_its_score(capsys: pytest.CaptureFixture[str]) -> None:
    assert app.run(["simulate", "digits", "digits", "--rounds=1", "--set=max_steps=1"]) == 0
    assert "\n\nThe run ends with accuracy 0." in capsys.readouterr().out


@pytest.mark.long
def test_the_command_names_devices_after_their_files(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for name in ("attic", "bath"):
        np.savez(tmp_path / f"{name}.npz", x=X[:40], y=Y[:40])
    assert app.run(["simulate", "digits", str(tmp_path), "--rounds=1", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["history"][0]["participants"] == ["attic", "bath"]


def test_wrong_output_extension_is_rejected_before_training(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert app.run(["simulate", "digits", "digits", f"--out={tmp_path / 'out.keras'}"]) == 2
    printed = capsys.readouterr()
    assert (printed.out, "--out must end in .tflite" in printed.err) == ("", True)


@pytest.mark.parametrize("option", ["--devices", "--partition"])
def test_partition_options_are_rejected_for_a_data_directory(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], option: str
) -> None:
    assert app.run(["simulate", "digits", str(tmp_path), option, "10" if option == "--devices" else "iid"]) == 2
    assert f"{option} applies only to a single data file" in capsys.readouterr().err


def test_a_table_trains_by_its_label_column_and_is_compared(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    model = imported(perceptron(2, 1), objective="regression").save(tmp_path)
    rows = np.random.default_rng(1).normal(size=(100, 4))
    np.savetxt(tmp_path / "log.csv", rows, delimiter=",", header="a,b,clock,rain", comments="")
    options = ["--label-column=rain", "--ignore=clock", "--devices=2", "--rounds=1", "--compare", "--json"]
    assert app.run(["simulate", str(model), str(tmp_path / "log.csv"), "--columns=a,b", *options]) == 0
    compared = json.loads(capsys.readouterr().out)["comparison"]["rows"]
    assert list(compared) == ["FleetFed", "float32 FedAvg", "central", "each device alone", "initial model", "mean"]


@pytest.mark.parametrize("command", ["simulate", "quickstart"])
def test_a_loss_is_rejected_for_a_built_model(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert app.run([command, "digits", "digits", "--loss=mse"]) == 2
    assert "apply only to a Keras model" in capsys.readouterr().err
