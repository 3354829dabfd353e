"""`fleetfed-device check` tries the data and the model without taking part in a round."""

from __future__ import annotations

import sys
from pathlib import Path

import numpy as np
import pytest

from fleetfed.device.serving.directory import ReleaseDirectory
from fleetfed.device.storage.store import DeviceStore
from fleetfed.models import zoo
from fleetfed.shared.system.files import lock_directory
from tests.device.command import install_model, run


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
    assert "at 4 bits (24360 as float32), weight 36" in said
    assert "privacy    no round with differential privacy yet" in said
    store = DeviceStore(directory / "state")
    assert store.durable_state().answer is None
    store.close()


def test_check_succeeds_while_the_device_is_running(directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with lock_directory(directory / "state"):
        assert run("check", "--config", directory / "device.toml") == 0
        said = capsys.readouterr().out
        assert "running    yes" in said
        assert "36 training and 14 holdout examples" in said
        model = zoo.load("digits", seed=1)
        (directory / "digits.tflite").write_bytes(model.data)
        about = {"version": 3, "suffix": ".tflite"}
        ReleaseDirectory(directory / "state" / "release").put(directory / "digits.tflite", model.card.encode(), about)
        assert run("check", "--config", directory / "device.toml") == 0
        said = capsys.readouterr().out
    assert "digits version 3" in said
    assert "1 step on 16 examples" in said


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
