"""Covers a device's life in a fleet of processes: it enrolls over HTTPS, takes part, is revoked, is excluded."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from fleetfed_testing.command_line import run_module
from fleetfed_testing.enrollment_process import Enrollment
from fleetfed_testing.local_fleet import prepared
from fleetfed_testing.waiting import PATIENCE

from fleetfed.sdk.local.layout import BROKER_ID, COORDINATOR_ID


@pytest.mark.slow
async def test_enrolled_device_joins_rounds_until_it_is_revoked(tmp_path: Path) -> None:
    rounds = {"quorum_fraction": 0.5, "quorum_minimum": 1, "start_when": 3}
    async with prepared(tmp_path, devices=3, cohort=2, rounds=rounds) as fleet:
        service = Enrollment(fleet)
        await asyncio.to_thread(service.set_up)
        await service.start()
        issued, enrolled, _ = fleet.tree.devices
        device = await service.enroll(enrolled.id)
        await fleet.start_broker()
        gateways = [gateway.id for gateway in fleet.tree.gateways]
        await asyncio.gather(*(fleet.start_again(name) for name in (COORDINATOR_ID, *gateways, *fleet.devices)))
        await fleet.connect()

        await fleet.begin(1, quorum_fraction=1.0)
        assert (await fleet.finished(1))["contributors"] == 3

        fleet.hold(issued.id, enrolled.id)
        await fleet.begin(1)
        await fleet.training(enrolled.id)
        await run_module("cli", "revoke", device, "--config", fleet.directory.operator)
        # The list has yet to pass the gateway; a device that finished before would send its update.
        await said(fleet.directory.role(enrolled.id) / "state" / "status.json", "own certificate was revoked")
        fleet.release(enrolled.id)
        await said(fleet.directory.logs / f"{enrolled.id}.log", f"the certificate of {device} is revoked")
        fleet.release(issued.id)
        assert (await fleet.finished(2))["contributors"] == 2

        service.reload_broker()
        # The broker's revocation list has its TLS certificate now, so it cannot connect again.
        await said(fleet.directory.logs / f"{BROKER_ID}.log", "reloaded")
        await fleet.kill(enrolled.id)
        await fleet.start_again(enrolled.id)
        await said(fleet.directory.logs / f"{BROKER_ID}.log", "certificate revoked")
        await said(fleet.directory.logs / f"{enrolled.id}.log", "cannot connect to ")


async def said(path: Path, words: str) -> None:
    """Wait until another process has written ``words``."""
    async with asyncio.timeout(PATIENCE):
        while words not in path.read_text():  # noqa: ASYNC110, ASYNC240 - it tells by a file
            await asyncio.sleep(0.02)
