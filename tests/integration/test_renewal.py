"""Covers the `renewal` service of docker-compose.yml, against a real coordinator and without containers."""

from __future__ import annotations

import asyncio
import runpy
from pathlib import Path

import pytest
from fleetfed_testing.local_fleet import LocalFleet

from fleetfed.shared.clock import DAY, unix_ms
from fleetfed.shared.trust import x509
from fleetfed.shared.wire.messages import Command

pytestmark = pytest.mark.slow


async def test_crls_and_trust_metadata_are_renewed_when_due(tmp_path: Path) -> None:
    renew = runpy.run_path(str(Path(__file__).parents[2] / "deploy" / "compose" / "renew.py"))["renew"]
    fleet = LocalFleet(tmp_path, devices=1)
    try:
        await fleet.start(without=fleet.devices)
        crl = tmp_path / "north-broker" / "identity" / "tls" / "crl.pem"
        crl.parent.mkdir(parents=True)
        crl.touch()
        now, seen = unix_ms(), []
        for day in (0, 1, 85, 86, 360):
            await asyncio.to_thread(renew, tmp_path, fleet.directory.operator, now + day * DAY)
            versions = (await fleet.ask(Command.ROUND_STATUS))["trust"]["versions"]
            seen.append((round((x509.earliest_end(crl) - now) / DAY), versions["targets"], versions["root"]))
        assert seen == [(90, 1, 1), (90, 1, 1), (175, 2, 1), (175, 2, 1), (450, 3, 2)]
    finally:
        await fleet.stop()
