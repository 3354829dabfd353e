"""Covers `docs/tutorials/sensors.md` and `fleetfed demo --sensors`: topics become alarms, with default settings."""

from __future__ import annotations

import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from fleetfed_testing.brokers import FleetPki, Mosquitto
from fleetfed_testing.documents import ROOT, File, Reader, steps
from fleetfed_testing.plant import Pump
from fleetfed_testing.waiting import wait_until

from fleetfed.shared.trust.identity import Identity

PAGE = ROOT / "docs/tutorials/sensors.md"
pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]


@pytest.mark.needs("mosquitto")
def test_the_tutorials_commands_end_in_an_alarm_on_every_device(tmp_path: Path, fleet_pki: FleetPki) -> None:
    with ExitStack() as stack:
        broker = Mosquitto(tmp_path / "local", fleet_pki, tls=False)
        stack.callback(broker.stop)
        pump, reader = stack.enter_context(closing(Pump(broker.port, 1))), stack.enter_context(Reader(tmp_path))
        for step in steps(PAGE, last="## Train"):
            reader.follow(
                File(step.path, step.text.replace("1883", str(broker.port))) if isinstance(step, File) else step
            )
        devices = [Identity.load(each).certificate.id for each in tmp_path.glob("board-*/device/identity")]
        assert len(devices) == 5
        wait_until(lambda: all(pump.latest(each).get("state") == "learning" for each in devices))
        pump.publish_history()
        for step in steps(PAGE, first="## Train"):
            reader.follow(step)
        wait_until(lambda: all(pump.latest(each).get("alarm") is False for each in devices))
        pump.flow = 90
        wait_until(lambda: all(pump.latest(each).get("alarm") for each in devices))


def test_the_demo_shows_the_failing_pumps_alarm(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "fleetfed.cli", "demo", "--sensors", "--rounds", "3", "--dir", str(tmp_path / "a")]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert '"alarm": true, "channel": "flow"' in " ".join(done.stdout.split())
    assert (tmp_path / "a/alarms.png").stat().st_size
