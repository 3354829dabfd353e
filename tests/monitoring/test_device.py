"""Covers a device's telemetry and health, from the device through a real broker to its gateway's metrics."""

from __future__ import annotations

import asyncio
import json
import os
import sys
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, cast

import pytest
from fleetfed_testing.brokers import Embedded
from fleetfed_testing.lone_gateway import write_settings
from fleetfed_testing.scraping import complete
from fleetfed_testing.signed_fleet import SignedFleet
from fleetfed_testing.waiting import PATIENCE, eventually

from fleetfed.device import cli, config
from fleetfed.device.agent.runtime import DeviceRuntime
from fleetfed.device.storage.store import DeviceStore
from fleetfed.device.training.trainer import Trainer
from fleetfed.gateway.config import GatewayConfig, LimitsConfig
from fleetfed.gateway.runtime import Gateway
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.monitoring.config import MonitoringConfig
from fleetfed.shared.mqtt.config import ConnectionConfig, Endpoint
from fleetfed.shared.trust.certificates import Role


class World:
    def __init__(self, broker: Embedded, directory: Path) -> None:
        self.broker = broker
        self.directory = directory
        fleet = SignedFleet(now=unix_ms())
        self.path = write_settings(
            directory,
            fleet.identity("d-0", Role.DEVICE, "north"),
            ConnectionConfig(host="127.0.0.1", port=broker.port, client_id="d-0"),
            '[data]\npath = "data.csv"',
        )
        (directory / "data.csv").write_text("label,a\n1,0.5\n")
        self.endpoint = Endpoint(host="127.0.0.1", port=broker.port, tls=False, reconnect_cap=0.1)
        self.identity = fleet.identity("g-north", Role.GATEWAY, "north")

    async def start_gateway(self) -> None:
        settings = GatewayConfig(
            identity=self.directory / "gateway" / "identity",
            state=self.directory / "gateway" / "state",
            broker=self.endpoint,
            limits=LimitsConfig(settle=0.1),
            monitoring=MonitoringConfig(listen="127.0.0.1:0"),
        )
        self.gateway = Gateway(settings, self.identity)
        self._running = asyncio.create_task(self.gateway.run())
        await eventually(lambda: not self.gateway.not_ready_reason())

    async def stop_gateway(self) -> None:
        self.gateway.stop()
        await self._running

    async def restart_gateway(self) -> None:
        await self.stop_gateway()
        await self.start_gateway()

    @property
    def status(self) -> dict[str, Any]:
        status: dict[str, Any] = json.loads((self.directory / "state" / "status.json").read_text())
        return status

    @asynccontextmanager
    async def device(self) -> AsyncIterator[None]:
        settings = config.load(self.path)
        identity = cli._load_identity(settings)
        # It has no plan to train for.
        runtime = DeviceRuntime(settings, identity, DeviceStore(settings.state), cast("Trainer", None), software="test")
        thread = threading.Thread(target=runtime.run, name="device")
        thread.start()
        try:
            yield
        finally:
            runtime.request_stop()
            await asyncio.to_thread(thread.join, PATIENCE)

    async def healthy(self, capsys: pytest.CaptureFixture[str]) -> tuple[int, str]:
        code = await asyncio.to_thread(cli.main, ["status", "--config", str(self.path), "--healthy"])
        return code, capsys.readouterr().out


@pytest.fixture
async def world(
    embedded_broker: Callable[..., Embedded], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[World]:
    monkeypatch.setattr(sys, "path", list(sys.path))
    made = World(embedded_broker(tls=False), tmp_path)
    await made.start_gateway()
    yield made
    await made.stop_gateway()


@pytest.mark.long
async def test_device_telemetry_reaches_the_gateway_and_health_tracks_the_connection(
    world: World, capsys: pytest.CaptureFixture[str]
) -> None:
    async with world.device():
        await eventually(lambda: len(world.gateway.telemetry))
        seen = complete(world.gateway.collect())
        assert (seen.value("fleetfed_device_network_bytes_total", "d-0", "sent") or 0) > 0
        assert (seen.value("fleetfed_device_resident_memory_bytes", "d-0") or 0) > 1e7
        assert (seen.value("fleetfed_device_cpu_seconds_total", "d-0") or 0) > 0
        await eventually(lambda: not world.status["not_ready_reason"])
        assert await world.healthy(capsys) == (0, "")
        await world.restart_gateway()
        await eventually(lambda: len(world.gateway.telemetry))
        await asyncio.to_thread(world.broker.stop)
        await eventually(lambda: world.status["not_ready_reason"].startswith("not connected to the broker: "))
        code, why = await world.healthy(capsys)
        assert (code, why.startswith("not healthy: not connected to the broker")) == (1, True)
        await asyncio.to_thread(world.broker.start)
        await eventually(lambda: not world.status["not_ready_reason"])
    code, why = await world.healthy(capsys)
    assert (code, why.startswith("not healthy: not connected to the broker")) == (1, True)


@pytest.mark.long
async def test_device_with_a_stale_status_file_is_unhealthy(world: World, capsys: pytest.CaptureFixture[str]) -> None:
    path = world.directory / "state" / "status.json"
    path.parent.mkdir(exist_ok=True)
    path.write_text(json.dumps({"updated": unix_ms() - 500_000, "not_ready_reason": ""}))
    assert await world.healthy(capsys) == (0, "")
    os.utime(path, (0, 0))
    code, why = await world.healthy(capsys)
    assert code == 1
    assert "the service is not running or is stuck" in why
