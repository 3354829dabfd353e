"""Covers `fleetfed demo --sensors`: topics become alarms, with default settings."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]


def test_the_demo_shows_the_failing_pumps_alarm_and_names_the_fault_that_others_had(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "fleetfed.cli", "demo", "--sensors", "--dir", str(tmp_path / "a")]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    before_rounds, _, after_rounds = " ".join(done.stdout.split()).partition("The fleet now trains")
    assert before_rounds.count('"alarm": true, "channel": "flow"') == 2
    assert '"alarm": true, "channel": "flow"' in after_rounds
    assert "pump-1 normal, pump-2 normal, pump-3 valve, pump-4 normal, pump-5 normal" in after_rounds
    assert (tmp_path / "a/alarms.png").stat().st_size
