"""Real fleets of real processes: small ones by default, one of the size that the README shows when asked for."""

from __future__ import annotations

import asyncio
import errno
import hashlib
import io
import json
import os
import re
import signal
import subprocess
import sys
import time
import urllib.request
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.documents import ROOT
from fleetfed_testing.simulated_digits import X, Y
from fleetfed_testing.waiting import PATIENCE

from fleetfed.sdk.client.control import OperatorConfig
from fleetfed.sdk.client.models import fetch_model
from fleetfed.sdk.local.display import Screen
from fleetfed.sdk.local.run import Options, run_fleet
from fleetfed.shared.data.examples import Examples

pytest.importorskip("ai_edge_litert", reason="devices train in LiteRT")
pytest.importorskip("sklearn", reason="the digits come with scikit-learn")


def demo(directory: Path, *arguments: str) -> tuple[str, ...]:
    return (
        sys.executable,
        "-P",
        "-m",
        "fleetfed.cli",
        "demo",
        "--dir",
        str(directory),
        *arguments,
    )


def run(directory: Path, *arguments: str) -> dict[str, Any]:
    result = subprocess.run(
        demo(directory, "--json", *arguments), capture_output=True, text=True, timeout=4 * PATIENCE, check=False
    )
    assert result.returncode == 0, result.stderr
    report = json.loads(result.stdout)
    assert isinstance(report, dict)
    return report


def survivors(directory: Path) -> list[str]:
    """Return the command lines of processes that still use the directory."""
    found = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            command = path.read_bytes().replace(b"\0", b" ").decode(errors="replace")
        except OSError:
            continue
        if str(directory) in command and int(path.parent.name) != os.getpid():
            found.append(command)
    return found


@pytest.mark.long
def test_small_fleet_learns_and_all_devices_end_with_the_same_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Without what macOS lacks, and in a directory that is too deep for the address of a socket.
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "tests" / "support" / "macos"))
    directory = tmp_path / ("deep" * 25)
    report = run(directory, "--devices", "3", "--gateways", "1", "--rounds", "2")
    assert report["rounds"] == 2
    assert report["final_accuracy"] > 0.5
    assert set(report["device_model_sha256"].values()) == {report["model_sha256"]}
    # Masked words do not compress: two bytes for each parameter, less once four bits are enough.
    assert 0 < report["update_bytes_mean"] < 4 * report["parameters"] / 2
    assert 4 * report["parameters"] <= report["update_budget_bytes"], "the summary says that it is sent whole"
    assert report["mode"] == "secure"
    assert "sums of 3 devices" in report["who_learned_what"]
    assert 0 < report["wire_bytes_up"] < report["wire_bytes_down"]
    assert 0 < report["overhead_seconds_per_round_median"] < report["seconds_per_round_median"]
    assert report["tls"]
    assert json.loads((directory / "report.json").read_text()) == report
    assert (directory / "accuracy.png").stat().st_size > 1000
    page = (directory / "report.html").read_text()
    assert '"state": "finished"' in page
    assert '"received": 3' in page
    (note,) = report["release_notes"]
    assert note.startswith("Version 3 is released to applications, with balanced_accuracy ")
    assert f"Its plain accuracy is {report['final_accuracy']:.4f}" in note
    assert not survivors(directory)
    # This hash is computed from the file itself, not taken from the device's status.
    for name in report["device_model_sha256"]:
        files = [path for path in (directory / name / "state").rglob("*") if path.is_file()]
        assert report["model_sha256"] in {hashlib.sha256(path.read_bytes()).hexdigest() for path in files}


@pytest.mark.slow
def test_fleet_without_a_validation_set_releases_its_last_version(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    for number in range(3):
        np.savez(tmp_path / "data" / f"d-{number}.npz", x=X[number::3], y=Y[number::3])
    quickstart = (sys.executable, "-P", "-m", "fleetfed.cli", "quickstart", "--dir", tmp_path / "run")
    first = (*quickstart, "digits", tmp_path / "data", "--rounds=3", "--epochs=15", "--no-pooling", "--json")
    report = json.loads(subprocess.check_output(first, timeout=4 * PATIENCE))
    (released,) = report["release_notes"]
    assert released.startswith("Version 4 is released to applications, with ")
    assert "held-out examples" in released
    assert any(score != round(score, 2) for score in report["accuracy_by_round"]), "an operator's scores are exact"
    resumed = subprocess.check_output((*quickstart, "--rounds=1"), text=True, timeout=4 * PATIENCE)
    assert "Version 5 is released" in resumed or "Version 5 was rejected" in resumed


@pytest.mark.slow
@pytest.mark.needs("mosquitto")
def test_two_tier_fleet_completes_its_rounds_over_mosquitto(tmp_path: Path) -> None:
    report = run(
        tmp_path / "run",
        *("--devices", "4", "--gateways", "2", "--tiers", "2", "--rounds", "3", "--mosquitto"),
    )
    assert (report["gateways"], report["tiers"], report["rounds"]) == (3, 2, 3)


@pytest.mark.slow
def test_default_demo_reaches_the_accuracy_in_the_readme(tmp_path: Path) -> None:
    report = run(tmp_path / "run")
    assert max(report["accuracy_by_round"]) >= 0.93
    readme = (ROOT / "README.md").read_text()
    first, last = (float(re.findall(rf"^ +{number} +(0\.\d+) ", readme, re.MULTILINE)[0]) for number in (1, 20))
    # Processors round differently, and on a busy machine the rounds after the first can have partial work.
    assert report["accuracy_by_round"][0] == pytest.approx(first, abs=0.006)
    assert report["final_accuracy"] == pytest.approx(last, abs=0.015)
    assert report["rounds"] <= 20
    assert set(report["device_model_sha256"].values()) == {report["model_sha256"]}


class Kept:
    """A demo that keeps running until the end of the `with` block, even if the test fails."""

    def __init__(self, directory: Path, *arguments: str) -> None:
        self.directory = directory
        self.process = subprocess.Popen(
            demo(directory, *arguments), stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        )

    def __enter__(self) -> Kept:
        return self

    def __exit__(self, *_: object) -> None:
        if self.process.returncode is None:
            self.process.send_signal(signal.SIGINT)
            self.end()

    def wait_for(self, words: str) -> str:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            if words in line:
                return line
        assert self.process.stderr is not None
        pytest.fail(f"{words!r} never came: {self.process.stderr.read()}")

    def end(self) -> tuple[int, str]:
        _, errors = self.process.communicate(timeout=PATIENCE)
        return self.process.returncode, errors


@pytest.mark.slow
def test_killed_processes_restart_and_rounds_continue_until_an_interrupt_stops_all(tmp_path: Path) -> None:
    with Kept(tmp_path / "run", "--devices", "2", "--gateways", "1", "--rounds", "1000") as fleet:
        fleet.wait_for("accuracy")
        for name in ("d-02", "g-north", "coordinator"):
            status = json.loads((fleet.directory / name / "state" / "status.json").read_text())
            os.kill(status["pid"], signal.SIGKILL)
            fleet.wait_for(f"{name} was killed externally; restarting it")
            # Two lines: a round that was open when it was killed, and one after that.
            fleet.wait_for(" kB ")
            fleet.wait_for(" kB ")
        fleet.process.send_signal(signal.SIGINT)
        code, errors = fleet.end()
        assert code == 130
        assert "Interrupted" in errors
        assert not survivors(fleet.directory)


@pytest.mark.slow
def test_fleet_started_with_keep_responds_to_cli_commands(tmp_path: Path) -> None:
    with Kept(tmp_path / "run", "--devices", "2", "--gateways", "1", "--rounds", "2", "--keep") as fleet:
        fleet.wait_for("keeps running")
        config = fleet.directory / "operator.toml"

        def call(*arguments: str, as_json: bool = True) -> tuple[int, Any]:
            options = ("-c", str(config), "--json") if as_json else ("-c", str(config))
            result = subprocess.run(
                (sys.executable, "-P", "-m", "fleetfed.cli", *arguments, *options),
                capture_output=True,
                text=True,
                timeout=PATIENCE,
                check=False,
            )
            return result.returncode, json.loads(result.stdout) if as_json else result.stdout

        code, status = call("round", "status")
        assert (code, status["state"], status["made"]) == (0, "finished", 2)
        code, watched = call("round", "watch", "--until-idle", as_json=False)
        assert (code, watched.split(":")[0]) == (0, "finished")
        assert [row["version"] for row in call("round", "list")[1]["rounds"]] == [3, 2]
        code, versions = call("model", "list")
        assert [row["version"] for row in versions["versions"]] == [3, 2, 1]
        code, listed = call("fleet", "list")
        assert [(row["id"], row["ready"]) for row in listed["gateways"]] == [("g-north", 2)]
        code, shown = call("fleet", "show", "d-01")
        assert (code, shown["contributions"]) == (0, 2)
        fetched = asyncio.run(fetch_model(OperatorConfig.load(config), timeout=30))
        assert hashlib.sha256(fetched.data).hexdigest() == versions["versions"][0]["sha256"]
        out = tmp_path / "out.tflite"
        assert call("model", "export", "--latest", "--trainable", "--out", str(out))[0] == 0
        assert out.read_bytes() == fetched.data
        assert call("model", "rollback", "2")[1]["version"] == 4
        code, rejected = call("model", "show", "99")
        assert (code, rejected["error"]) == (5, "no_such_version")
        example = Path(__file__).parents[3] / "examples" / "control.py"
        port = str(OperatorConfig.load(config).broker.port)
        identity = fleet.directory / "keys" / "identities" / "operator"
        asked = subprocess.run(
            (sys.executable, str(example), str(identity), "127.0.0.1", port),
            capture_output=True,
            text=True,
            timeout=PATIENCE,
            check=True,
        )
        assert json.loads(asked.stdout)["version"] == 4
        revoke = ("revoke", "d-01", "--keys", str(fleet.directory / "keys"))
        assert call(*revoke)[1]["delivered"]
        # The device stays connected, but no longer counts for `start_when` and is not awaited. One device makes no
        # masked sum.
        alone = ("--mode", "plain", "--set", "start_when=1")
        assert call("round", "start", *alone)[1]["error"] == "below_policy"
        assert call("keys", "policy", "set", "modes=plain,secure", *revoke[-2:])[1]["published"]
        assert call("round", "start", "--rounds", "1", "--deadline", "60", *alone)[0] == 0
        deadline = time.monotonic() + PATIENCE
        while (status := call("round", "status")[1])["made"] < 1 or status["state"] != "finished":
            assert time.monotonic() < deadline, status
        last = status["history"][-1]
        assert (last["outcome"], last["contributors"]) == ("committed", 1)
        assert last["seconds"] < 60
        fleet.process.send_signal(signal.SIGINT)
        assert fleet.end()[0] == 0
        assert not survivors(fleet.directory)


@pytest.mark.slow
def test_open_option_serves_the_dashboard_while_the_fleet_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # This command receives the address in place of a browser.
    monkeypatch.setenv("BROWSER", "true")
    with Kept(tmp_path / "run", "--open", "--devices", "2", "--gateways", "1", "--rounds", "1") as fleet:
        place, _, token = fleet.wait_for("Dashboard: ").split()[-1].partition("#")
        fleet.wait_for("The fleet keeps running")
        with urllib.request.urlopen(urllib.request.Request(f"{place}view", headers={"X-Token": token})) as answer:
            assert json.load(answer)["parts"]["fleet"] == "demo"


@pytest.mark.slow
async def test_a_full_disk_during_the_setup_leaves_no_broker_running(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def save(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(Examples, "save", save)
    with pytest.raises(OSError, match="No space left"):
        await run_fleet(Options(devices=3, gateways=1, directory=tmp_path / "run"), Screen(io.StringIO()), print)
    assert asyncio.all_tasks() == {asyncio.current_task()}
    assert not survivors(tmp_path / "run")
