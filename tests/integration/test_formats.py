"""Covers a fleet of processes in which some programs have the next format."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

import pytest
from fleetfed_testing.local_fleet import LocalFleet, running
from fleetfed_testing.waiting import PATIENCE, eventually

from fleetfed.shared.version import FORMAT_VERSION, VERSION
from fleetfed.shared.wire.messages import Command

pytestmark = pytest.mark.slow

_NEXT = (
    "import runpy, fleetfed.shared.version as v; v.FORMAT_VERSION += 1; v.VERSION = '9.0.0'; "
    "v.format_mismatch_message.__defaults__ = (v.FORMAT_VERSION,); "
    "runpy.run_module('fleetfed.{}', run_name='__main__')"
)


async def start_next_version(fleet: LocalFleet, role: str, name: str) -> None:
    command = (sys.executable, "-P", "-c", _NEXT.format(role), "run", "--config", str(fleet.directory.config(name)))
    await fleet.fleet.supervisor.start(name, command)


async def noted(fleet: LocalFleet, command: Command, rows: str) -> str:
    """Return the notes of the first row, as soon as it is not ready."""
    async with asyncio.timeout(PATIENCE):
        while not (found := [row for row in (await fleet.ask(command))[rows] if row["state"] == "not_ready"]):  # noqa: ASYNC110
            await asyncio.sleep(0.1)
    return " ".join(found[0]["notes"])


async def test_wire_format_mismatch_is_reported_by_both_sides_and_delays_no_round(tmp_path: Path) -> None:
    async with running(tmp_path, devices=3, cohort=2, without=["d-02"], rounds={"start_when": 2}) as fleet:
        await start_next_version(fleet, "device", "d-02")
        assert "other_format: runs fleetfed-device 9.0.0" in await noted(fleet, Command.FLEET_DEVICES, "devices")
        theirs = f"{VERSION}') has format {FORMAT_VERSION}, but FleetFed 9.0.0 uses format {FORMAT_VERSION + 1}"
        await eventually(lambda: theirs in fleet.directory.status("d-02").get("not_ready_reason", ""))
        await fleet.begin(1)
        assert (await fleet.finished(1))["contributors"] == 2
        assert set(fleet.directory.status("d-02")["rejected"]) == {"unknown_version"}
        assert f"the trust metadata has format {FORMAT_VERSION}" in (fleet.directory.logs / "d-02.log").read_text()

        (gateway,) = (each.id for each in fleet.tree.gateways)
        await fleet.kill(gateway)
        await start_next_version(fleet, "gateway", gateway)
        assert f"9.0.0') has format {FORMAT_VERSION + 1}" in await noted(fleet, Command.FLEET_LIST, "gateways")
        await eventually(lambda: theirs in fleet.directory.status(gateway).get("not_ready_reason", ""))
