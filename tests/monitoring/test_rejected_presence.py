"""Covers that a member whose presence exceeds a quota is not ready until it has read the fleet's state."""

from __future__ import annotations

import asyncio
import json
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import cast

import pytest
from fleetfed_testing.lone_gateway import write_settings
from fleetfed_testing.managed_broker import ManagedBroker
from fleetfed_testing.signed_fleet import SignedFleet
from fleetfed_testing.small_models import write_model
from fleetfed_testing.trust_repository import save_online_keys
from fleetfed_testing.waiting import PATIENCE, eventually

from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig
from fleetfed.cloud_coordinator.coordinator.runtime import Runtime
from fleetfed.device import config
from fleetfed.device.agent.runtime import DeviceRuntime
from fleetfed.device.storage.store import DeviceStore
from fleetfed.device.training.trainer import Trainer
from fleetfed.gateway.config import GatewayConfig
from fleetfed.gateway.runtime import Gateway
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.mqtt import quota
from fleetfed.shared.mqtt.config import ConnectionConfig, Endpoint
from fleetfed.shared.trust.certificates import Role

pytestmark = pytest.mark.needs("mosquitto")


@pytest.fixture
def broker(managed_broker: ManagedBroker, monkeypatch: pytest.MonkeyPatch) -> ManagedBroker:
    monkeypatch.setattr(quota, "MAX_RETRY_PAUSE_SECONDS", 0.02)
    managed_broker.reject_publishes = [0x97] * 100_000
    managed_broker.listen()
    return managed_broker


async def check_reason_follows_the_quota(broker: ManagedBroker, reason: Callable[[], str]) -> None:
    await eventually(lambda: "rejected the presence" in reason())
    assert "[broker] profile" in reason()
    broker.reject_publishes = []
    await eventually(lambda: "not connected" not in reason())


async def check_service(broker: ManagedBroker, service: Gateway | Runtime) -> None:
    running = asyncio.create_task(service.run())
    try:
        await check_reason_follows_the_quota(broker, service.not_ready_reason)
    finally:
        service.stop()
        await running


@pytest.mark.long
async def test_device_is_not_ready(broker: ManagedBroker, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def reason() -> str:
        path = settings.state / "status.json"
        return str(json.loads(path.read_text())["not_ready_reason"]) if path.exists() else ""

    monkeypatch.setattr(sys, "path", list(sys.path))
    identity = SignedFleet(now=unix_ms()).identity("d-0", Role.DEVICE, "north")
    connection = ConnectionConfig(host="127.0.0.1", port=broker.port, client_id="d-0")
    settings = config.load(write_settings(tmp_path, identity, connection, '[data]\npath = "data.csv"'))
    (tmp_path / "data.csv").write_text("label,a\n1,0.5\n")
    # It has no plan to train for.
    runtime = DeviceRuntime(settings, identity, DeviceStore(settings.state), cast("Trainer", None), software="test")
    thread = threading.Thread(target=runtime.run, name="device")
    thread.start()
    try:
        await check_reason_follows_the_quota(broker, reason)
    finally:
        runtime.request_stop()
        await asyncio.to_thread(thread.join, PATIENCE)


@pytest.mark.long
async def test_gateway_is_not_ready(broker: ManagedBroker, tmp_path: Path) -> None:
    endpoint = Endpoint(host="127.0.0.1", port=broker.port, tls=False)
    settings = GatewayConfig(identity=tmp_path / "identity", state=tmp_path / "state", broker=endpoint)
    await check_service(broker, Gateway(settings, SignedFleet(now=unix_ms()).identity("g-1", Role.GATEWAY, "north")))


@pytest.mark.long
async def test_coordinator_is_not_ready(broker: ManagedBroker, tmp_path: Path) -> None:
    SignedFleet(predictable=True).identity("coordinator", Role.COORDINATOR, "_").save(tmp_path / "identity")
    save_online_keys(tmp_path / "identity")
    write_model(tmp_path / "model")
    path = tmp_path / "coordinator.toml"
    path.write_text(
        'identity = "identity"\nstate = "state"\n[broker]\nhost = "127.0.0.1"\ntls = false\n'
        f'port = {broker.port}\n[model]\nfile = "model/small.tflite"\n'
    )
    await check_service(broker, Runtime(CoordinatorConfig.load(path)))
