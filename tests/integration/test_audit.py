"""Covers the anchor of the audit log that the broker keeps while the coordinator is stopped."""

from __future__ import annotations

from pathlib import Path

import pytest
from fleetfed_testing.local_fleet import running
from fleetfed_testing.waiting import eventually

from fleetfed.cli.app import run
from fleetfed.shared.audit.log import BROKEN_EVENT, LOG_FILE_NAME, head_of, read_log
from fleetfed.shared.wire.messages import Command


@pytest.mark.slow
@pytest.mark.smoke
async def test_audit_check_detects_a_log_rolled_back_while_the_coordinator_is_down(tmp_path: Path) -> None:
    async with running(tmp_path, devices=1, without=["d-01", "g-north"]) as fleet:
        log, check = (
            fleet.directory.role("coordinator") / "state" / LOG_FILE_NAME,
            ["audit", str(fleet.directory.config("coordinator"))],
        )
        await fleet.ask(Command.RELEASE_HOLD)
        old = {each: each.read_bytes() for each in (head_of(log), log)}
        await fleet.ask(Command.FLEET_QUARANTINE, id="d-01")
        await fleet.until(lambda status: status.audit == head_of(log).read_text())
        assert run(check) == 0
        await fleet.kill("coordinator")
        for each, data in old.items():
            each.write_bytes(data)
        await fleet.start_again("coordinator")
        await eventually(lambda: read_log(log).entries[-1].what == BROKEN_EVENT)
        assert run(check) == 1
