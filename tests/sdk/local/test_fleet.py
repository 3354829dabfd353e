"""The state that a local fleet reports about its processes."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from fleetfed.sdk.local import topology
from fleetfed.sdk.local.fleet import FleetProcesses
from fleetfed.sdk.local.layout import FleetDirectory


@pytest.mark.long
async def test_not_ready_reason_is_reported_until_the_device_restarts(tmp_path: Path) -> None:
    fleet = FleetProcesses(
        FleetDirectory(tmp_path),
        topology.build_topology(devices=2, gateways=1, tiers=1, names=("attic", "bath")),
        broker="",
    )
    for name, reason in (("attic", "not ready: data.npz: the file is empty"), ("bath", "")):
        await fleet.supervisor.start(name, (sys.executable, "-c", "import signal; signal.pause()"))
        (tmp_path / name / "state").mkdir(parents=True)
        said = {"pid": fleet.supervisor.pid(name), "not_ready": reason}
        (tmp_path / name / "state" / "status.json").write_text(json.dumps(said))
    assert fleet.not_ready() == {"attic": "not ready: data.npz: the file is empty"}
    await fleet.supervisor.kill("attic")
    await fleet.supervisor.start("attic", (sys.executable, "-c", "import signal; signal.pause()"))
    assert fleet.not_ready() == {}
    await fleet.supervisor.stop()
