"""The status file says why a device cannot take part in rounds."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest
from fleetfed_testing.device_site import Site

from fleetfed.device import config, worker
from fleetfed.device.agent.runtime import DeviceRuntime
from fleetfed.device.storage.store import DeviceStore
from fleetfed.device.training.factory import make_trainer
from fleetfed.shared.system.files import Disk
from fleetfed.shared.wire.messages import (
    MemberState,
    Outcome,
)


class _FullDisk(Disk):
    """A disk without room for answers."""

    def write(self, path: Path, *parts: bytes | bytearray | memoryview, mode: int = 0o600) -> None:
        if path.parent.name == "answers":
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(path))
        super().write(path, *parts, mode=mode)


@pytest.mark.long
def test_full_disk_stops_the_device_and_reports_it_as_not_ready(site: Site) -> None:
    site.publish_model()
    site.next_plan()
    settings = config.load(site.settings())
    store = DeviceStore(settings.state, disk=_FullDisk())
    device = DeviceRuntime(settings, site.device, store, make_trainer(settings), software="test")
    with pytest.raises(OSError, match="No space"):
        device.run()
    site.gateway.wait(lambda: "d-1" in site.gateway.presence and site.gateway.presence["d-1"].problem)
    presence = site.gateway.presence["d-1"]
    assert (presence.state, presence.problem) == (MemberState.NOT_READY, "disk_unwritable")
    assert "the disk is full; free some space" in site.status["not_ready_reason"]


@pytest.mark.long
def test_device_is_not_ready_until_its_missing_data_appears(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker, "RETRY_SECONDS", 0.05)
    data, away = site.directory / "data.npz", site.directory / "away"
    data.rename(away)
    site.thread()
    site.gateway.wait(lambda: "d-1" in site.gateway.presence and site.gateway.presence["d-1"].problem)
    presence = site.gateway.presence["d-1"]
    assert (presence.state, presence.problem) == (MemberState.NOT_READY, "data_missing")
    status = site.wait_status(lambda s: s["not_ready"])
    assert f"{data}: No such file or directory" in status["not_ready"]
    site.publish_model()
    plan, plan_hash = site.next_plan()
    site.wait_status(lambda s: s["rounds"])
    site.gateway.end_round(plan.round, plan_hash, Outcome.ABORTED)
    status = site.wait_status(lambda s: s["rounds"][0]["outcome"] != "training")
    assert "not ready: " in status["rounds"][0]["detail"]
    site.next_plan()
    site.wait_status(lambda s: len(s["rounds"]) == 2)
    away.rename(data)
    # Also in a round that is open already.
    site.gateway.wait(lambda: site.gateway.updates)
    site.gateway.wait(lambda: site.gateway.presence["d-1"].state is MemberState.READY)
    assert site.gateway.presence["d-1"].problem == ""
    assert site.gateway.declines == []
