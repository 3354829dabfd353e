"""Covers the coordinator as Prometheus, systemd and containers see it."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.brokers import Embedded
from fleetfed_testing.scraping import get, scrape
from fleetfed_testing.signed_fleet import SignedFleet
from fleetfed_testing.small_models import write_model
from fleetfed_testing.trust_repository import save_online_keys
from fleetfed_testing.waiting import eventually

from fleetfed.cli import app
from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig
from fleetfed.cloud_coordinator.coordinator.runtime import Runtime
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.monitoring.server import MonitoringServer
from fleetfed.shared.trust.certificates import Role


@pytest.mark.long
async def test_coordinator_serves_metrics_and_is_not_ready_without_its_broker(
    embedded_broker: Callable[..., Embedded],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    broker = embedded_broker(tls=False)
    SignedFleet(predictable=True).identity("coordinator", Role.COORDINATOR, "_").save(tmp_path / "identity")
    save_online_keys(tmp_path / "identity")
    write_model(tmp_path / "model")
    path = tmp_path / "coordinator.toml"
    path.write_text(
        'identity = "identity"\nstate = "state"\n[broker]\nhost = "127.0.0.1"\ntls = false\nreconnect_cap = 0.1\n'
        f'port = {broker.port}\n[model]\nfile = "model/small.tflite"\n[monitoring]\nlisten = "127.0.0.1:0"\n'
    )
    ports: list[int] = []

    class Noted(MonitoringServer):
        def __init__(self, *args: Any, **settings: Any) -> None:
            super().__init__(*args, **settings)
            ports.append(self.port)

    monkeypatch.setattr("fleetfed.shared.node.service.MonitoringServer", Noted)

    async def healthy() -> tuple[int, str]:
        arguments = ["coordinator", "status", "--config", str(path), "--healthy"]
        return await asyncio.to_thread(app.run, arguments), capsys.readouterr().out

    def not_ready_reason() -> str:
        return str(json.loads((tmp_path / "state" / "status.json").read_text())["not_ready_reason"])

    taken = path.read_text().replace("127.0.0.1:0", f"127.0.0.1:{broker.port}")
    other = tmp_path / "taken.toml"
    other.write_text(taken.replace('"state"', '"elsewhere"'))
    with pytest.raises(ConfigError, match="cannot listen on"):
        await Runtime(CoordinatorConfig.load(other)).run()
    code, why = await healthy()
    assert code == 1
    assert "creates this file when it starts" in why
    runtime = Runtime(CoordinatorConfig.load(path))
    running = asyncio.create_task(runtime.run())
    await eventually(lambda: ports and not runtime.not_ready_reason() and not not_ready_reason())
    assert await healthy() == (0, "")
    seen = await asyncio.to_thread(scrape, ports[0])
    assert seen.value("fleetfed_ready") == 1
    assert seen.value("fleetfed_model_version") == 1
    assert (seen.value("process_resident_memory_bytes") or 0) > 1e7
    await asyncio.to_thread(broker.stop)
    await eventually(not_ready_reason)
    # The cause follows once a new connection has failed.
    code, told = await healthy()
    assert (code, told.startswith("not healthy: not connected to the broker")) == (1, True)
    code, told = await asyncio.to_thread(get, ports[0], "/readyz")
    assert (code, told.startswith("not connected to the broker")) == (503, True)
    runtime.stop()
    await running
    with pytest.raises(OSError, match="refused"):
        await asyncio.to_thread(get, ports[0])
