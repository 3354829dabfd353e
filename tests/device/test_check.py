"""`fleetfed-device check` tries the data and the model without taking part in a round."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

import numpy as np
import pytest
from fleetfed_testing.faults import plant_fault

from fleetfed.device.storage.store import DeviceStore
from fleetfed.models import zoo
from fleetfed.shared.system.files import lock_directory
from tests.device.command import install_model, run

DRY_RUNS = {"serving": "", "masking": "", "patching": ""}


@pytest.fixture(autouse=True)
def path_unchanged(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "path", list(sys.path))


def test_check_without_a_model_reports_identity_data_and_release_state(
    directory: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run("check", "--config", directory / "device.toml") == 0
    said = capsys.readouterr().out
    assert "d-1 of site north, fleet demo" in said
    assert "36 training and 14 holdout examples of 8 x 8 x 1 values" in said
    assert "none yet" in said
    assert "XNNPACK is in use" in said
    assert "release    no model yet for applications in" in said
    (directory / "device.toml").write_text((directory / "device.toml").read_text() + '\n[release]\ngroup = "visoin"\n')
    assert run("check", "--config", directory / "device.toml") == 2
    assert "the group 'visoin' does not exist" in capsys.readouterr().err


def test_check_trains_one_step_and_reports_the_update_size(directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
    install_model(directory)
    assert run("check", "--config", directory / "device.toml") == 0
    said = capsys.readouterr().out
    assert "digits version 3" in said
    assert "1 step on 16 examples" in said
    assert "XNNPACK is in use" in said
    assert "at 4 bits (24360 as float32), weight 36" in said
    assert "privacy    no round with differential privacy yet" in said
    store = DeviceStore(directory / "state")
    assert store.durable_state().answer is None
    store.close()


def test_check_next_to_a_running_device_trains_its_unreleased_model_and_changes_nothing(
    directory: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    install_model(directory)
    (directory / "state" / "optimizer.bin").write_bytes(b"momentum")
    with lock_directory(directory / "state"):
        assert run("check", "--config", directory / "device.toml") == 0
    said = capsys.readouterr().out
    assert "running    yes" in said
    assert "digits version 3" in said
    assert "1 step on 16 examples" in said
    assert (directory / "state" / "optimizer.bin").read_bytes() == b"momentum"


def trial(directory: Path, capfd: pytest.CaptureFixture[str]) -> dict[str, str]:
    assert run("check", "--trial", "--config", directory / "device.toml") == 0
    return dict(json.loads(capfd.readouterr().out)["default"])


@pytest.mark.long
def test_trial_reports_only_the_checks_that_could_run(
    directory: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    assert trial(directory, capfd) == {"runtime": "", "data": ""}
    assert not (directory / "state").exists()
    install_model(directory)
    assert trial(directory, capfd) == {"runtime": "", "data": "", "training": "", **DRY_RUNS}
    (directory / "data.npz").unlink()
    assert "data.npz: No such file" in trial(directory, capfd)["data"]
    hidden = {"ai_edge_litert.interpreter": None, "tflite_runtime.interpreter": None}
    plant_fault(directory, monkeypatch, "device.training.child", f"sys.modules.update({hidden})")
    (problem,) = trial(directory, capfd).values()
    assert "no TFLite runtime" in problem


@pytest.mark.long
def test_trial_reports_the_error_of_a_trainer_that_also_prints(
    directory: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    install_model(directory)
    (directory / "noisy_trainer.py").write_text(
        "import os\nclass Trainer:\n    def __init__(self, config): os.write(1, b'hello')\n"
        "    def prepare(self, card): return ''\n    def train(self, task): raise KeyError('oops')\n"
    )
    settings = directory / "device.toml"
    settings.write_text('trainer = "noisy_trainer:Trainer"\n' + settings.read_text())
    assert trial(directory, capfd) == {"runtime": "", "data": "", "training": "KeyError: 'oops'", **DRY_RUNS}


@pytest.mark.skipif(bool(os.geteuid()), reason="needs root")
@pytest.mark.parametrize("command", ["check", "status", "pause", "resume"])
def test_root_does_not_run_the_settings_of_another_account(
    command: str, directory: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    os.chown(directory, 4242, 4242)
    assert run(command, "--config", directory / "device.toml") == 2
    assert "sudo -u '#4242'" in capsys.readouterr().err


@pytest.mark.long
def test_check_validates_data_against_a_model_without_an_identity(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    ready = zoo.load("digits")
    (tmp_path / "digits.card").write_bytes(ready.card.encode())
    settings = tmp_path / "device.toml"
    settings.write_text('[data]\npath = "data.npz"\n')
    np.savez(tmp_path / "data.npz", x=np.full((50, 64), 0.5), y=np.arange(50) % 3)
    assert run("check", "--config", settings, "--model", tmp_path / "digits.card") == 0
    assert "classes    0: 17, 1: 17, 2: 16 (examples of 3 of 10 classes)\n" in capsys.readouterr().out
    (tmp_path / "digits.tflite").write_bytes(ready.data)
    for name in ("digits.tflite", "digits.card"):
        assert run("check", "--config", settings, "--model", tmp_path / name) == 0
        assert "training   1 step on 16 examples" in capsys.readouterr().out
    np.savez(tmp_path / "data.npz", x=np.full((50, 64), 128), y=np.arange(50) % 3)
    assert run("check", "--config", settings, "--model", tmp_path / "digits.tflite") == 2
    assert "set `scale` to the factor that converts your values to that range" in capsys.readouterr().err
    assert run("check", "--config", settings, "--model", tmp_path / "other.tflite") == 2
    assert "other.card: No such file" in capsys.readouterr().err
    assert not (tmp_path / "state").exists()
    assert run("check", "--config", settings) == 2
    assert "device.toml: identity: this value is missing" in capsys.readouterr().err
