"""The port that Prometheus, containers and load balancers ask."""

from __future__ import annotations

import asyncio
import concurrent.futures
import socket
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress

import pytest
from fleetfed_testing.networks import accepts, has_ipv6_loopback
from fleetfed_testing.scraping import get, parsed
from fleetfed_testing.waiting import PATIENCE, eventually

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.monitoring.catalog import MetricSource
from fleetfed.shared.monitoring.config import MonitoringConfig
from fleetfed.shared.monitoring.samples import Samples
from fleetfed.shared.monitoring.server import MonitoringServer


class Somebody:
    """A role to look at."""

    def __init__(self) -> None:
        self.reason = ""
        self.broken = False
        self.reading, self.disk = threading.Event(), threading.Event()
        self.disk.set()

    def not_ready_reason(self) -> str:
        return self.reason

    def collect_all(self) -> Samples:
        # Only on the loop's thread is the state whole.
        asyncio.get_running_loop()
        if self.broken:
            raise RuntimeError("a secret of the inside")
        samples = Samples(MetricSource.GATEWAY)
        samples.set("fleetfed_ready", 2)
        samples.defer(lambda: self.read_disk(samples))
        return samples

    def read_disk(self, samples: Samples) -> None:
        self.reading.set()
        self.disk.wait(PATIENCE)
        samples.set("fleetfed_disk_free_bytes", 1000)


@contextmanager
def serving(role: Somebody, *, patience: float = 30.0) -> Iterator[MonitoringServer]:
    server = MonitoringServer(MonitoringConfig(listen="127.0.0.1:0"), role, timeout_seconds=patience)
    try:
        yield server
    finally:
        server.close()


async def ask(server: MonitoringServer, path: str) -> tuple[int, str]:
    return await asyncio.to_thread(get, server.port, path)


@pytest.mark.skipif(not has_ipv6_loopback(), reason="this machine has no IPv6")
@pytest.mark.parametrize(("listen", "reachable"), [("[::1]:0", "::1"), ("[::]:0", "::1"), ("0.0.0.0:0", "127.0.0.1")])
async def test_endpoint_listens_only_on_the_family_of_its_address(listen: str, reachable: str) -> None:
    with closing(MonitoringServer(MonitoringConfig(listen=listen), Somebody())) as server:
        assert [host for host in ("127.0.0.1", "::1") if accepts(host, server.port)] == [reachable]


@pytest.mark.long
async def test_health_readiness_and_metrics_endpoints_report_service_state() -> None:
    role = Somebody()
    with serving(role) as server:
        assert await ask(server, "/healthz") == (200, "ok\n")
        assert await ask(server, "/readyz") == (200, "ok\n")
        assert (await ask(server, "/"))[0] == 404
        role.reason = "not connected to the broker"
        assert await ask(server, "/readyz") == (503, "not connected to the broker\n")
        assert await ask(server, "/healthz") == (200, "ok\n")
        status, body = await ask(server, "/metrics?x=1")
        assert status == 200
        read = parsed(body)
        assert read.value("fleetfed_ready") == 2
        assert read.value("fleetfed_disk_free_bytes") == 1000
        assert (read.value("process_open_fds") or 0) > 0


async def test_head_request_returns_headers_without_a_body() -> None:
    with serving(Somebody()) as server:
        reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
        writer.write(b"HEAD /healthz HTTP/1.1\r\n\r\n")
        answer = await reader.read()
        writer.close()
        assert answer.startswith(b"HTTP/1.0 200 OK\r\n")
        assert b"Content-Length: 3\r\n" in answer
        assert answer.endswith(b"\r\n\r\n")


@pytest.mark.long
async def test_blocked_disk_read_does_not_delay_health_checks() -> None:
    role = Somebody()
    with serving(role) as server:
        role.disk.clear()
        metrics = asyncio.create_task(ask(server, "/metrics"))
        assert await asyncio.to_thread(role.reading.wait, PATIENCE)
        assert await asyncio.wait_for(ask(server, "/healthz"), PATIENCE) == (200, "ok\n")
        assert not metrics.done()
        role.disk.set()
        assert (await metrics)[0] == 200


@pytest.mark.long
async def test_blocked_event_loop_makes_all_endpoints_return_503() -> None:
    with serving(Somebody(), patience=0.05) as server, concurrent.futures.ThreadPoolExecutor(1) as threads:
        for path in ("/healthz", "/readyz", "/metrics"):
            # Waits where the loop would turn.
            status, body = threads.submit(get, server.port, path).result()
            assert (status, body) == (503, "the event loop has made no progress for 0.05 s\n")


@pytest.mark.long
async def test_internal_error_returns_500_with_details_only_in_the_log(caplog: pytest.LogCaptureFixture) -> None:
    role = Somebody()
    role.broken = True
    with serving(role) as server:
        status, body = await ask(server, "/metrics")
        assert status == 500
        assert "secret" not in body
        assert "a secret of the inside" in caplog.text
        assert (await ask(server, "/healthz"))[0] == 200


async def test_monitoring_server_is_disabled_without_a_listen_address() -> None:
    server = MonitoringServer(MonitoringConfig(), Somebody())
    assert server.port == 0
    server.close()


@pytest.mark.long
async def test_listen_address_in_use_raises_config_error() -> None:
    with serving(Somebody()) as server, pytest.raises(ConfigError, match="cannot listen on"):
        MonitoringServer(MonitoringConfig(listen=f"127.0.0.1:{server.port}"), Somebody())


def is_dropped(server: MonitoringServer, request: bytes) -> bool:
    with socket.create_connection(("127.0.0.1", server.port), timeout=PATIENCE) as client, suppress(ConnectionError):
        client.sendall(request)
        return client.recv(1) == b""
    return True


@pytest.mark.long
async def test_an_oversized_or_unfinished_request_is_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fleetfed.shared.monitoring.server._REQUEST_TIMEOUT_SECONDS", 0.2)
    with serving(Somebody()) as server:
        assert is_dropped(server, b"GET / HTTP/1.1\r\nCookie: " + b"x" * 9000 + b"\r\n\r\n")
        assert is_dropped(server, b"GET / HTTP/1.1\r\n")


async def test_a_connection_beyond_the_limit_is_dropped_until_another_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fleetfed.shared.monitoring.server._MAX_CONNECTIONS", 1)
    with serving(Somebody()) as server:
        with socket.create_connection(("127.0.0.1", server.port)):
            assert is_dropped(server, b"GET / HTTP/1.1\r\n\r\n")
        await eventually(lambda: not is_dropped(server, b"GET / HTTP/1.1\r\n\r\n"))
