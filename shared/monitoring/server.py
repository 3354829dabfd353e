"""Serve ``/metrics``, ``/healthz`` and ``/readyz`` on a separate port for Prometheus, containers and load balancers.

Requests are served in threads, but the role's state is read on the role's loop. A loop that does not answer in time is
reported as unhealthy. The server is the standard library's, so that a gateway needs no web framework.

    ========  ============================================  =====================================================
    path      200                                           503
    ========  ============================================  =====================================================
    /healthz  the event loop responds                       the loop has not responded for some seconds
    /readyz   connected and able to work                    a one-line reason why the role is not ready
    /metrics  Prometheus' text format                       same as /healthz
    ========  ============================================  =====================================================
"""

from __future__ import annotations

import asyncio
import io
import logging
import socket
import socketserver
import threading
import time
from collections.abc import Callable
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from typing import Any, Final, NamedTuple, Protocol, TypeVar

from prometheus_client import CONTENT_TYPE_LATEST, ProcessCollector, generate_latest

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.monitoring.config import MonitoringConfig, address
from fleetfed.shared.monitoring.samples import Samples

_log = logging.getLogger(__name__)

T = TypeVar("T")

_EVENT_LOOP_TIMEOUT_SECONDS: Final = 5.0
"""A healthy event loop responds within this time."""
_MAX_CONNECTIONS: Final = 64
_MAX_REQUEST_BYTES: Final = 8192
_REQUEST_TIMEOUT_SECONDS: Final = 5.0


class _Response(NamedTuple):
    status: HTTPStatus
    body: bytes
    content_type: str = "text/plain; charset=utf-8"


class MonitoredRole(Protocol):
    """A role that reports metrics. Both methods run on its event loop."""

    def not_ready_reason(self) -> str:
        """Return why the role cannot work now, in one line; empty if it can."""

    def collect_all(self) -> Samples:
        """Collect the metrics that are in memory. This must be quick, so pass slow work to `Samples.defer`."""


class MonitoringServer:
    """HTTP server for metrics and health checks. Create it on the role's event loop.

    Args:
        config: where to listen.
        role: the role whose metrics and readiness are served.
        timeout_seconds: seconds within which the loop has to answer.

    Attributes:
        port: the listening port; 0 if the server is disabled.

    Raises:
        ConfigError: the address cannot be listened on.
    """

    def __init__(
        self, config: MonitoringConfig, role: MonitoredRole, *, timeout_seconds: float = _EVENT_LOOP_TIMEOUT_SECONDS
    ) -> None:
        self.port = 0
        self._role_loop = asyncio.get_running_loop()
        self._role = role
        self._timeout_seconds = timeout_seconds
        self._process = ProcessCollector(registry=None)
        self._http: _Server | None = None
        if not config.listen:
            return
        try:
            self._http = _Server(*address(config.listen), self._answer)
        except OSError as error:
            raise ConfigError(
                f"monitoring.listen: cannot listen on {config.listen}: {error.strerror or error}; choose another "
                "port, or leave the setting empty"
            ) from error
        self.port = self._http.server_address[1]
        threading.Thread(target=self._http.serve_forever, name="monitoring", daemon=True).start()
        _log.info("metrics on http://%s:%d/metrics", config.listen.rpartition(":")[0], self.port)

    def close(self) -> None:
        """Stop listening. Repeated calls are harmless."""
        if self._http is not None:
            self._http.shutdown()
            self._http.server_close()

    def _answer(self, path: str) -> _Response:
        try:
            match path:
                case "/healthz":
                    self._call_on_loop(lambda: None)
                    return _text("ok")
                case "/readyz":
                    reason = self._call_on_loop(self._role.not_ready_reason)
                    return _text(reason, HTTPStatus.SERVICE_UNAVAILABLE) if reason else _text("ok")
                case "/metrics":
                    metrics = generate_latest(self._call_on_loop(self._role.collect_all))
                    return _Response(HTTPStatus.OK, metrics + generate_latest(self._process), CONTENT_TYPE_LATEST)
        except TimeoutError:
            return _text(
                f"the event loop has made no progress for {self._timeout_seconds:g} s", HTTPStatus.SERVICE_UNAVAILABLE
            )
        except Exception:  # noqa: BLE001 - a failed scrape must not end the service
            _log.exception("the request for %s failed", path)
            return _text("see the service's log for details", HTTPStatus.INTERNAL_SERVER_ERROR)
        return _text("the available paths are /metrics, /healthz and /readyz", HTTPStatus.NOT_FOUND)

    def _call_on_loop(self, function: Callable[[], T]) -> T:
        """Call a function on the role's event loop and return its result."""

        async def call() -> T:
            return function()

        future = asyncio.run_coroutine_threadsafe(call(), self._role_loop)
        return future.result(self._timeout_seconds)


def _text(line: str, status: HTTPStatus = HTTPStatus.OK) -> _Response:
    return _Response(status, f"{line}\n".encode())


class _Server(socketserver.ThreadingTCPServer):
    """A server with one thread for each of at most `_MAX_CONNECTIONS` connections."""

    allow_reuse_address = daemon_threads = True
    request_queue_size = _MAX_CONNECTIONS

    def __init__(self, host: str, port: int, answer: Callable[[str], _Response]) -> None:
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self.answer = answer
        self._free_slots = threading.Semaphore(_MAX_CONNECTIONS)
        super().__init__((host, port), _Handler)

    def server_bind(self) -> None:
        if self.address_family == socket.AF_INET6:
            # Otherwise Linux would also serve IPv4 on `[::]`, which a firewall for IPv6 does not cover.
            self.socket.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        super().server_bind()

    def verify_request(self, request: Any, client_address: Any) -> bool:
        return self._free_slots.acquire(blocking=False)

    def finish_request(self, request: Any, client_address: Any) -> None:
        try:
            super().finish_request(request, client_address)
        except OSError as error:
            _log.debug("the connection from %s failed: %s", client_address[0], error)
        finally:
            self._free_slots.release()


class _Handler(BaseHTTPRequestHandler):
    server: _Server

    def handle(self) -> None:
        # Limit the request's size and duration. The standard library would accept megabytes of headers, however slowly
        # they arrive.
        request = b""
        deadline = time.monotonic() + _REQUEST_TIMEOUT_SECONDS
        self.connection.settimeout(_REQUEST_TIMEOUT_SECONDS)
        while b"\r\n\r\n" not in request:
            request += (part := self.connection.recv(_MAX_REQUEST_BYTES))
            if not part or len(request) > _MAX_REQUEST_BYTES or time.monotonic() > deadline:
                return
        self.rfile = io.BytesIO(request)
        self.handle_one_request()

    def do_GET(self) -> None:
        response = self.server.answer(self.path.partition("?")[0])
        self.send_response_only(response.status)
        self.send_header("Content-Type", response.content_type)
        self.send_header("Content-Length", str(len(response.body)))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(response.body)

    def do_HEAD(self) -> None:
        self.do_GET()

    def log_message(self, format: str, *args: Any) -> None:
        """Log nothing, because anyone could fill the log with malformed requests."""
