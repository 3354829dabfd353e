"""A device that only scores its sensors tells systemd so."""

from __future__ import annotations

import threading
from contextlib import closing
from pathlib import Path

import pytest

from fleetfed.device.config import DeviceConfig, DeviceEndpoint
from fleetfed.device.scoring_only import wait_for_retry
from fleetfed.shared.errors import StorageError
from fleetfed.shared.system.systemd import Condition, parse_status
from tests.shared.system.test_systemd import Manager


def test_device_reports_an_unusable_state_until_it_retries(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    manager = Manager(str(tmp_path / "notify"))
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
    config = DeviceConfig(identity=tmp_path, state=tmp_path, broker=DeviceEndpoint(host="none"))
    stopping = threading.Event()
    stopping.set()
    with closing(manager.socket):
        wait_for_retry(StorageError("the disk is full"), config, 0, stopping)
        conditions = [parse_status(message.partition("STATUS=")[2])[0] for message in manager.heard()]
    assert conditions == [Condition.STATE_UNUSABLE, Condition.NOT_CONNECTED]
