"""Covers the enrollment service's metrics, and services whose metrics port is taken."""

from __future__ import annotations

import asyncio
import dataclasses
import ssl
import sys
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.brokers import Embedded
from fleetfed_testing.enrollment import EnrollmentHarness
from fleetfed_testing.scraping import Scrape, get, scrape
from fleetfed_testing.signed_fleet import SignedFleet
from fleetfed_testing.waiting import eventually

from fleetfed.cloud_coordinator.authority.enrollment.config import BrokerFiles
from fleetfed.cloud_coordinator.authority.enrollment.service import EnrollService
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.errors import ConfigError, RejectReason
from fleetfed.shared.monitoring.catalog import MetricSource, of_role
from fleetfed.shared.monitoring.config import MonitoringConfig
from fleetfed.shared.monitoring.server import MonitoringServer
from fleetfed.shared.trust import certificates


@pytest.fixture
def ports(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Where roles answer that were told to choose a port."""
    found: list[int] = []

    class Noted(MonitoringServer):
        def __init__(self, *args: Any, **settings: Any) -> None:
            super().__init__(*args, **settings)
            found.append(self.port)

    monkeypatch.setattr("fleetfed.shared.node.service.MonitoringServer", Noted)
    return found


def missing(seen: Scrape, role: MetricSource) -> set[str]:
    return {name for name in of_role(role) if name not in seen.kinds and not name.startswith("fleetfed_trust_")}


async def test_enrollment_service_exports_metrics_and_readiness(tmp_path: Path, ports: list[int]) -> None:
    enrollment = EnrollmentHarness(tmp_path)
    settings = dataclasses.replace(
        enrollment.settings,
        broker=BrokerFiles(out=tmp_path / "broker"),
        monitoring=MonitoringConfig(listen="127.0.0.1:0"),
    )
    enrollment.enroller.settings = settings
    enrollment.enroll("d-0")
    enrollment.enroller.rejected[RejectReason.SPENT_TOKEN] += 2
    service = EnrollService(enrollment.enroller, settings)
    running = asyncio.create_task(service.run())
    try:
        await eventually(lambda: service.listener)
        assert service.listener is not None
        context = ssl.create_default_context(cafile=enrollment.ca)
        health = f"https://localhost:{service.listener.port}/v1/health"
        with await asyncio.to_thread(urllib.request.urlopen, health, context=context) as answer:
            assert answer.status == 200
        seen = await asyncio.to_thread(scrape, ports[0])
        assert missing(seen, MetricSource.ENROLLER) == set()
        assert seen.value("fleetfed_enrollments_total") == 1
        assert seen.value("fleetfed_rejected_total", reason="spent_token", failure="poisoning") == 2
        assert seen.labeled("fleetfed_certificate_expiry_timestamp_seconds", "certificate") == {"identity", "tls"}
        assert await asyncio.to_thread(get, ports[0], "/readyz") == (200, "ok\n")
    finally:
        service.stop()
        await running
        enrollment.enroller.close()


@pytest.mark.long
async def test_service_fails_to_start_when_its_monitoring_port_is_in_use(
    embedded_broker: Callable[..., Embedded], tmp_path: Path
) -> None:
    broker = embedded_broker(tls=False)
    taken = f'[monitoring]\nlisten = "127.0.0.1:{broker.port}"\n'
    rest = f'{taken}[broker]\nhost = "127.0.0.1"\nport = {broker.port}\ntls = false\n'
    fleet = SignedFleet(now=unix_ms())
    fleet.identity("g-north", certificates.Role.GATEWAY, "north").save(tmp_path / "identity")
    path = tmp_path / "gateway.toml"
    path.write_text(f'identity = "identity"\nstate = "state"\n{rest}')
    process = [sys.executable, "-m", "fleetfed.gateway", "run", "--config", str(path)]
    made = await asyncio.create_subprocess_exec(*process, stderr=asyncio.subprocess.PIPE)
    _, errors = await made.communicate()
    assert made.returncode == 2
    assert f"cannot listen on 127.0.0.1:{broker.port}" in errors.decode()
    enrollment = EnrollmentHarness(tmp_path / "enroll")
    settings = dataclasses.replace(enrollment.settings, monitoring=MonitoringConfig(listen=f"127.0.0.1:{broker.port}"))
    service = EnrollService(enrollment.enroller, settings)
    with pytest.raises(ConfigError, match="cannot listen on"):
        await service.run()
    enrollment.enroller.close()
