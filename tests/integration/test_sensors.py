"""Covers `fleetfed demo --sensors`: topics become alarms, with default settings."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]


def test_the_demo_shows_the_failing_pumps_alarm(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "fleetfed.cli", "demo", "--sensors", "--rounds", "3", "--dir", str(tmp_path / "a")]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert '"alarm": true, "channel": "flow"' in " ".join(done.stdout.split())
    assert (tmp_path / "a/alarms.png").stat().st_size
