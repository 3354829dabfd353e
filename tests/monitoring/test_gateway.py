"""Covers a gateway as Prometheus, systemd and containers see it, on a real broker, with scripted devices."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.brokers import Embedded
from fleetfed_testing.scraping import Scrape, get, scrape
from fleetfed_testing.signed_fleet import SignedFleet
from fleetfed_testing.waiting import eventually

from fleetfed.gateway import cli, monitoring
from fleetfed.gateway.config import load
from fleetfed.gateway.runtime import Gateway
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.monitoring import catalog
from fleetfed.shared.monitoring.catalog import of_role
from fleetfed.shared.monitoring.failures import COUNTED_MODES
from fleetfed.shared.monitoring.server import MonitoringServer
from fleetfed.shared.mqtt.config import ConnectionConfig
from fleetfed.shared.mqtt.session import Session
from fleetfed.shared.system.logs import JsonFormatter
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.policy import UNRESTRICTED_POLICY
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.messages import MemberState, Presence
from fleetfed.shared.wire.telemetry import Telemetry
from fleetfed.shared.wire.topics import CLOUD_SITE, Broadcast, MemberKind, SiteTopics, Verb

NORTH = SiteTopics("demo", "north")


class World:
    """A broker, a gateway that is scraped, and somebody who speaks for the site's devices."""

    def __init__(self, broker: Embedded, directory: Path) -> None:
        self.broker = broker
        self.path = directory / "gateway.toml"
        self.path.write_text(
            'identity = "identity"\nstate = "state"\n[monitoring]\nlisten = "127.0.0.1:0"\n'
            f'[broker]\nhost = "127.0.0.1"\nport = {broker.port}\ntls = false\nreconnect_cap = 0.1\n'
        )
        self.fleet = SignedFleet(policy=UNRESTRICTED_POLICY, now=unix_ms())
        identity = self.fleet.identity("g-north", Role.GATEWAY, "north")
        self.gateway = Gateway(load(self.path), identity)
        self.devices = Session(
            ConnectionConfig(host="127.0.0.1", port=broker.port, client_id="devices", reconnect_cap=0.1)
        )
        self.port = 0

    async def presence(self, device: str, state: MemberState, *, serial: int = 0) -> None:
        payload = codec.encode(Presence(state=state, session=1, since=unix_ms(), serial=serial))
        await self.devices.publish(NORTH.up(MemberKind.DEVICE, device, Verb.STATE), payload, retain=True)

    async def tell(self, device: str, payload: bytes) -> None:
        await self.devices.publish(NORTH.up(MemberKind.DEVICE, device, Verb.TELEMETRY), payload, qos=0)

    async def scrape(self) -> Scrape:
        return await asyncio.to_thread(scrape, self.port)

    async def healthy(self, capsys: pytest.CaptureFixture[str]) -> tuple[int, str]:
        code = await asyncio.to_thread(cli.main, ["status", "--config", str(self.path), "--healthy"])
        return code, capsys.readouterr().out


@pytest.fixture
async def world(
    embedded_broker: Callable[..., Embedded], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[World]:
    made = World(embedded_broker(tls=False), tmp_path)
    ports: list[int] = []

    class Noted(MonitoringServer):
        def __init__(self, *args: Any, **settings: Any) -> None:
            super().__init__(*args, **settings)
            ports.append(self.port)

    monkeypatch.setattr("fleetfed.shared.node.service.MonitoringServer", Noted)
    tasks = [asyncio.create_task(made.gateway.run()), asyncio.create_task(made.devices.run())]
    await eventually(lambda: ports)
    made.port = ports[0]
    await eventually(lambda: not made.gateway.not_ready_reason())
    await made.devices.wait_connected()
    yield made
    made.gateway.stop()
    await tasks[0]
    tasks[1].cancel()
    with suppress(asyncio.CancelledError):
        await tasks[1]


@pytest.mark.long
async def test_device_telemetry_is_exported_in_gateway_metrics(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(monitoring, "_MAX_DEVICES_WITH_SERIES", 2)
    told = Telemetry(
        started=1_700_000_000_000,
        sent=1000,
        received=2000,
        cpu=1500,
        memory=60_000_000,
        memory_peak=70_000_000,
        trained=250,
        rounds={"accepted": 3, "declined": 1, "made_up": 7},
        reasons={"busy": 1},
        rejected={"bad_signature": 2},
        participations=4,
        most=10,
    )
    for device in ("d-0", "d-1", "d-2", "d-3"):
        await world.presence(device, MemberState.READY)
        await world.tell(device, codec.encode(told))
    await eventually(lambda: len(world.gateway.telemetry) == 4)
    seen = await world.scrape()
    assert seen.value("fleetfed_device_network_bytes_total", device="d-0", direction="sent") == 1000
    assert seen.value("fleetfed_device_network_bytes_total", device="d-0", direction="received") == 2000
    assert seen.value("fleetfed_device_cpu_seconds_total", device="d-0") == 1.5
    assert seen.value("fleetfed_device_training_seconds_total", device="d-0") == 0.25
    assert seen.value("fleetfed_device_resident_memory_bytes", device="d-0") == 60_000_000
    assert seen.value("fleetfed_device_rounds_total", device="d-0", outcome="accepted") == 3
    assert seen.value("fleetfed_device_rounds_total", device="d-0", outcome="other") == 7
    shown = {name for name in of_role(catalog.MetricSource.GATEWAY) if name.startswith("fleetfed_device_")}
    assert shown <= seen.kinds.keys()
    # Two have series of their own; the rejections of the others are one.
    assert seen.value("fleetfed_device_network_bytes_total", device="other", direction="sent") == 2000
    assert seen.labeled("fleetfed_device_resident_memory_bytes", "device") == {"d-0", "d-1"}


@pytest.mark.long
async def test_lost_devices_and_malformed_messages_are_counted_as_failures(world: World) -> None:
    await world.presence("d-0", MemberState.READY)
    await world.presence("d-0", MemberState.LOST)
    await world.tell("d-0", b"\xc1")
    await eventually(lambda: world.gateway.rejections.snapshot())
    seen = await world.scrape()
    assert seen.value("fleetfed_failures_total", failure="dropout") == 1
    assert seen.value("fleetfed_rejected_total", reason="malformed", failure="corruption") == 1
    assert seen.value("fleetfed_failures_total", failure="corruption") == 1
    assert seen.labeled("fleetfed_failures_total", "failure") == {str(mode) for mode in COUNTED_MODES}


async def test_revoked_device_is_removed_from_gateway_metrics(world: World) -> None:
    for serial, device in enumerate(("d-0", "d-1"), 7):
        await world.presence(device, MemberState.READY, serial=serial)
        await world.tell(device, codec.encode(Telemetry(started=1)))
    await eventually(lambda: len(world.gateway.telemetry) == 2)
    revoked = SiteTopics("demo", CLOUD_SITE).broadcast(Broadcast.REVOKED)
    await world.devices.publish(revoked, world.fleet.revocations(1, (7,)), retain=True)
    await eventually(lambda: len(list(world.gateway.machine.members.devices())) == 1)
    seen = await world.scrape()
    assert len(world.gateway.telemetry) == 1
    assert seen.labeled("fleetfed_device_resident_memory_bytes", "device") == {"d-1"}


@pytest.mark.long
async def test_rejection_log_line_includes_the_sender_and_reason(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    await world.tell("d-0", b"\xc1")
    await eventually(lambda: world.gateway.rejections.snapshot())
    formatter = JsonFormatter("gateway")
    formatter.id, formatter.site = "g-north", "north"
    (line,) = (json.loads(formatter.format(each)) for each in caplog.records if "rejected" in each.getMessage())
    assert (line["device"], line["reason"], line["id"], line["site"]) == ("d-0", "malformed", "g-north", "north")
    assert "gateway" not in line
    assert "round" not in line


@pytest.mark.long
async def test_idle_gateway_exports_all_baseline_metrics(world: World) -> None:
    seen = await world.scrape()
    # Of a gateway without devices, trust metadata and TLS, that has rejected nothing.
    missing = {
        name
        for name in of_role(world.gateway.collect().role)
        if name not in seen.kinds and not name.startswith(("fleetfed_device_", "fleetfed_trust_"))
    }
    assert missing == {"fleetfed_rejected_total"}
    assert seen.value("fleetfed_ready") == 1
    assert (seen.value("fleetfed_network_bytes_total", side="site", direction="sent") or 0) > 0
    # Prometheus sees no increase from nothing to one.
    assert seen.value("fleetfed_commits_rejected_total", reason="below_owners", failure="privacy") == 0


@pytest.mark.long
async def test_gateway_is_ready_only_while_connected_to_the_broker(
    world: World, capsys: pytest.CaptureFixture[str]
) -> None:
    status = world.path.parent / "state" / "status.json"
    await eventually(lambda: status.exists() and not json.loads(status.read_text())["not_ready_reason"])
    assert await world.healthy(capsys) == (0, "")
    await asyncio.to_thread(world.broker.stop)
    await eventually(lambda: json.loads(status.read_text())["not_ready_reason"])
    # The cause follows once a new connection has failed.
    why = "not connected to the site's broker"
    code, told = await world.healthy(capsys)
    assert code == 1
    assert told.startswith(f"not healthy: {why}")
    code, told = await asyncio.to_thread(get, world.port, "/readyz")
    assert code == 503
    assert told.startswith(why)
    assert (await asyncio.to_thread(get, world.port, "/healthz"))[0] == 200
    await asyncio.to_thread(world.broker.start)
    await eventually(lambda: not json.loads(status.read_text())["not_ready_reason"])
    assert await world.healthy(capsys) == (0, "")


def test_gateway_without_a_status_file_is_unhealthy(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "gateway.toml").write_text('identity = "i"\nstate = "s"\n[broker]\nhost = "127.0.0.1"\ntls = false\n')
    assert cli.main(["status", "--config", str(tmp_path / "gateway.toml"), "--healthy"]) == 1
    assert "creates this file when it starts" in capsys.readouterr().out
