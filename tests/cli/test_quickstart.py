"""A fleet for one's own model in one command, and its restart; real processes."""

import io
import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from fleetfed_testing.linear_models import class_examples, classifier
from fleetfed_testing.waiting import PATIENCE

from fleetfed.cli import local_fleet
from fleetfed.cli.app import run
from fleetfed.cli.exits import INTERRUPTED
from fleetfed.device import CurrentModel
from fleetfed.sdk.client.control import ControlClient
from fleetfed.sdk.data.datasets import digits
from fleetfed.sdk.local import display
from fleetfed.sdk.local.layout import FleetDirectory
from fleetfed.shared import config

pytest.importorskip("ai_edge_litert", reason="devices train in LiteRT")
pytest.importorskip("sklearn", reason="the digits come with scikit-learn")


@pytest.fixture
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    examples = digits()
    for number, name in enumerate(("Kitchen", "bath")):
        examples.take(np.arange(number, 900, 2)).save(tmp_path / "recordings" / f"{name}.npz")
    return tmp_path


def fleetfed(directory, *arguments):
    command = (sys.executable, "-P", "-m", "fleetfed.cli", *arguments)
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=4 * PATIENCE, check=False)


class Killer(display.Screen):
    """Kills a device of the running fleet, and interrupts the program after its restart or a site's exclusion."""

    def __init__(self, device: Path) -> None:
        self.said = io.StringIO()
        self._device = device
        super().__init__(self.said)

    def say(self, text: str) -> None:
        super().say(text)
        if "keeps running" in text:
            os.kill(json.loads((self._device / "state" / "status.json").read_text())["pid"], signal.SIGKILL)
        elif "restarting it" in text or "so it is excluded" in text:
            os.kill(os.getpid(), signal.SIGINT)


@pytest.mark.slow
@pytest.mark.smoke
def test_quickstart_trains_and_resumes_with_an_added_device(directory, monkeypatch):
    done = fleetfed(directory, "quickstart", "digits", "recordings", "--rounds", "1", "--json")
    assert done.returncode == 0, done.stderr
    report = json.loads(done.stdout)
    assert set(report["device_model_sha256"]) == {"bath", "kitchen"}
    model = CurrentModel(directory / "fleet" / "bath" / "state" / "release")
    assert model.predict(digits().x[:3]).shape == (3, 10)

    # These commands follow "Without a hub" in docs/how-to/set-up.md.
    assert run(["keys", "issue", "attic", "--role", "device", "--site", "north", "--keys", "fleet/keys"]) == 0
    attic = directory / "fleet" / "attic"
    attic.mkdir()
    (attic / "device.toml").write_text((directory / "fleet/bath/device.toml").read_text().replace("bath", "attic"))
    shutil.copy(directory / "recordings" / "bath.npz", attic / "data.npz")
    screen = Killer(directory / "fleet" / "bath")
    monkeypatch.setattr(local_fleet, "Screen", lambda _: screen)
    # On a busy machine the coordinator starts later than a command waits for its answer.
    monkeypatch.setitem(ControlClient.__init__.__kwdefaults__, "timeout", 0.001)
    assert run(["quickstart", "--rounds", "1", "--keep"]) == 0
    assert "3 devices are running again" in screen.said.getvalue()
    (cells,) = (line.split() for line in screen.said.getvalue().splitlines() if line.split()[:1] == ["2"])
    sent = sum(
        json.loads(path.read_text())["wire"]["sent"] for path in directory.glob("fleet/[abk]*/state/status.json")
    )
    assert cells[5] == "kB"
    assert 1000 * float(cells[4]) <= sent - report["wire_bytes_up"] + 50, "the first run's traffic is not shown again"
    assert "bath was killed externally; restarting it" in screen.said.getvalue()
    assert json.loads((attic / "state" / "status.json").read_text())["release"]["version"] == 3
    configured = config.read(directory / "fleet/coordinator/coordinator.toml")["rounds"]
    assert configured["selection"]["cohort_cap"] == 3, "`round start` selects the added device too"
    assert "coordinator.toml is now 3" in screen.said.getvalue()

    (attic / "data.npz").unlink()
    assert run(["quickstart", "--rounds", "1"]) == INTERRUPTED
    assert "attic is not ready: " in screen.said.getvalue()
    assert "of the 3 devices that secure aggregation needs" in screen.said.getvalue()


@pytest.mark.slow
@pytest.mark.parametrize("privacy", ["plain", "secure"])
def test_a_fleet_resumes_in_its_privacy_mode(directory, privacy):
    for arguments in (("digits", "recordings", "--mode", privacy), ()):
        done = fleetfed(directory, "quickstart", *arguments, "--rounds", "1")
        assert done.returncode == 0, done.stderr
    rows = [line.split()[:4:3] for line in done.stdout.splitlines()]
    assert ["2", "2"] in rows, "round 2 has both devices"
    assert "Version 3 is released to applications" in done.stdout
    assert done.stdout.endswith("/state/release/model.tflite\n")


@pytest.mark.slow
def test_compare_adds_the_baselines_to_the_report_and_plots_them(directory):
    done = fleetfed(directory, "quickstart", "digits", "recordings", "--rounds", "2", "--compare", "--json")
    assert done.returncode == 0, done.stderr
    report = json.loads(done.stdout)
    assert report == json.loads((directory / "fleet" / "report.json").read_text())
    rows = report["comparison"]["rows"]
    assert list(rows) == [
        "FleetFed",
        "float32 FedAvg",
        "central",
        "each device alone",
        "initial model",
        "most frequent class",
    ]
    assert rows["FleetFed"]["curve"][1:] == pytest.approx(report["accuracy_by_round"])
    assert rows["float32 FedAvg"]["curve"] == pytest.approx(rows["FleetFed"]["curve"], abs=0.05)
    assert (directory / "fleet" / "comparison.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.slow
def test_allowed_low_score_lets_contradicted_labels_train_and_is_not_configured_for_good(directory):
    model = classifier()
    (directory / "linear.tflite").write_bytes(model.data)
    (directory / "linear.card").write_bytes(model.card.encode())
    x, y = class_examples()
    np.savez(directory / "recordings/Kitchen.npz", x=x, y=y)
    np.savez(directory / "recordings/bath.npz", x=x, y=(y + 1) % 5)
    for arguments in (("linear.tflite", "recordings", "--no-pooling"), ()):
        done = fleetfed(directory, "quickstart", *arguments, "--rounds", "1", "--allow-low-score")
        assert done.returncode == 0, done.stderr
        assert not json.loads((directory / "fleet/bath/state/status.json").read_text())["not_ready"]
    assert "trusted" not in config.read(directory / "fleet/bath/device.toml")["data"]
    assert "allow_low_score" not in config.read(directory / "fleet/coordinator/coordinator.toml")["rounds"]


def test_an_option_that_a_resumed_fleet_would_ignore_is_rejected(directory, capsys):
    assert run(["quickstart", "--epochs", "9"]) == 2
    assert "--epochs applies only to a new fleet" in capsys.readouterr().err


@pytest.mark.parametrize("setting", ["privacy.epsilom=8", "training.epoch=2", "training=2", "allow_low_score=true"])
def test_a_wrong_setting_is_rejected_before_anything_is_written(directory, capsys, setting):
    assert run(["quickstart", "digits", "recordings", "--set", setting]) == 2
    assert setting.partition("=")[0].rpartition(".")[2] in capsys.readouterr().err
    assert not (directory / "fleet").exists()


def test_existing_fleet_directory_is_not_replaced(directory, capsys):
    (directory / "fleet").mkdir()
    (directory / "fleet" / "mine").write_text("x")
    assert run(["quickstart", "digits", "recordings"]) == 2
    assert "fleet already exists" in capsys.readouterr().err


def test_interrupted_setup_is_restarted_from_scratch(directory, capsys):
    unfinished = FleetDirectory(directory / "fleet")
    unfinished.prepare()
    unfinished.keys.mkdir()
    unfinished.release()
    assert run(["quickstart"]) == 2
    assert "Create one with `fleetfed quickstart MODEL DATA`" in capsys.readouterr().err
    assert run(["quickstart", "wrist", "recordings"]) == 2
    assert "the model expects (128, 3)" in capsys.readouterr().err


def test_resume_without_a_fleet_prints_how_to_create_one(directory, capsys):
    assert run(["quickstart"]) == 2
    assert "Create one with `fleetfed quickstart MODEL DATA`" in capsys.readouterr().err
    assert not (directory / "fleet").exists()


def test_missing_path_is_reported_before_the_model_is_built(directory, capsys):
    (directory / "net.keras").write_text("Keras would take seconds to reject it")
    assert run(["quickstart", "net.keras", "recording"]) == 2
    assert "recording: no such file or directory" in capsys.readouterr().err
    assert run(["quickstart", "nett.keras", "recordings"]) == 2
    assert "nett.keras: no such file" in capsys.readouterr().err


def test_mismatched_data_is_rejected_before_anything_is_written(directory, capsys):
    assert run(["quickstart", "wrist", "recordings"]) == 2
    assert "the model expects (128, 3)" in capsys.readouterr().err
    assert not (directory / "fleet").exists()
