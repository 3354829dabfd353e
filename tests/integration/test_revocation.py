"""Covers the commands that revoke a device, with a real broker and a real coordinator."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

import pytest
from fleetfed_testing.local_fleet import prepared

from fleetfed.cli.app import run
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.sdk.client.trust_exchange import fetch_list
from fleetfed.shared.wire.messages import Command

pytestmark = pytest.mark.slow


async def test_withdraw_and_revoke_in_the_fleets_directory_revoke_exactly_the_chosen_devices(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def command(line: str, typed: bytes = b"") -> int:
        keyboard, terminal = os.openpty()
        with os.fdopen(keyboard, "wb", buffering=0) as keys, os.fdopen(terminal) as stdin:
            keys.write(typed)
            monkeypatch.setattr(sys, "stdin", stdin)
            return await asyncio.to_thread(run, line.split())

    async with prepared(tmp_path, devices=5) as fleet:
        await fleet.start(without=fleet.devices)
        await fleet.ask(Command.ROUND_STATUS)
        monkeypatch.chdir(fleet.directory.path)
        assert await command("fleet withdraw d-99 --revoke") == 2
        assert (await fleet.ask(Command.FLEET_LIST))["quarantined"] == []

        assert await command("fleet withdraw d-01", b"\n") == 0
        assert await command("fleet withdraw d-02", b"y\n") == 0
        assert await command("fleet withdraw d-03 --revoke --json") == 0
        assert await command("revoke d-04") == 0
        active = await asyncio.to_thread(fetch_list, fleet.directory.operator)
        assert active is not None
        members = Keyring.load(fleet.directory.keys).members
        assert [each.id for each in members if each.serial in active.serials] == ["d-02", "d-03", "d-04"]
