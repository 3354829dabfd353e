"""A service that cannot read its state tells systemd so."""

from __future__ import annotations

import asyncio
from contextlib import closing
from pathlib import Path

import pytest
from fleetfed_testing.signed_fleet import SignedFleet

from fleetfed.shared.errors import UnreadableStateError
from fleetfed.shared.monitoring.config import MonitoringConfig
from fleetfed.shared.node.waiting import WaitingService
from fleetfed.shared.system.systemd import Condition, parse_status
from fleetfed.shared.trust.certificates import Role
from tests.shared.system.test_systemd import Manager


async def test_waiting_service_reports_an_unusable_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    manager = Manager(str(tmp_path / "notify"))
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
    identity = SignedFleet().identity("g-north", Role.GATEWAY)
    service = WaitingService(UnreadableStateError("trust.bin is corrupt"), identity, tmp_path, MonitoringConfig())
    service.stop()
    with closing(manager.socket):
        await asyncio.wait_for(service.run(), 10)
        condition, text = parse_status(manager.heard()[0].partition("STATUS=")[2])
        assert condition is Condition.STATE_UNUSABLE
        assert text.endswith("trust.bin is corrupt")
