"""Covers `docs/tutorials/raspberry-pi.md`: its commands and scripts work as written."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from fleetfed_testing.documents import ROOT, Reader, steps
from fleetfed_testing.waiting import wait_until

pytestmark = pytest.mark.slow

TUTORIALS = ROOT / "docs" / "tutorials"


@pytest.mark.needs("mosquitto")
def test_a_raspberry_pi_that_has_joined_trains_with_the_fleet(tmp_path: Path) -> None:
    pytest.importorskip("ai_edge_litert", reason="the devices train in LiteRT")
    status = tmp_path / "pi" / "device" / "state" / "status.json"
    with Reader(tmp_path) as reader:
        *others, last = steps(TUTORIALS / "raspberry-pi.md", first="## Create the fleet")
        for step in others:
            reader.follow(step)
        wait_until((status.parent / "release" / "model.json").exists)
        output = reader.follow(last)
        # Version 1 is the initial model. Each of the four rounds needs all five devices.
        wait_until(lambda: json.loads(status.read_text())["model_version"] == 5)
    assert "predicted:" in output
