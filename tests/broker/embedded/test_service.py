"""The embedded broker as a standalone process."""

from __future__ import annotations

import asyncio
import os
import signal
from pathlib import Path

import pytest
from fleetfed_testing.mqtt.packets import V5

from tests.broker.certificates import Authority
from tests.broker.embedded.process import EmbeddedProcess
from tests.broker.rawclient import RawClient


@pytest.mark.long
async def test_sigterm_ends_gracefully_and_sighup_reloads(tmp_path: Path, authority: Authority) -> None:
    acl = tmp_path / "acl"
    acl.write_text("user device\ntopic write a\n")
    broker = EmbeddedProcess(tmp_path, authority, 'acl_file = "acl"')
    await broker.start()
    device = await RawClient.connect(broker.port, "device", version=V5, tls=authority.client_context("device"))
    assert await device.publish("b") == 0x87
    acl.write_text("user device\ntopic write b\n")
    assert broker.process is not None
    os.kill(broker.process.pid, signal.SIGHUP)
    for _ in range(200):
        if await device.publish("b") == 0:
            break
        await asyncio.sleep(0.01)
    else:
        pytest.fail("SIGHUP changed nothing")
    # A broken file changes nothing and stops nothing.
    acl.write_text("nonsense\n")
    os.kill(broker.process.pid, signal.SIGHUP)
    for _ in range(10):
        assert await device.publish("b") == 0
    await broker.stop()
    await device.closed()
