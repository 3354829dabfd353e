"""Serve ``/metrics``, ``/healthz`` and ``/readyz`` on a separate port for Prometheus, containers and load balancers.

Requests are served on a separate event loop in a thread, but the role's state is read on the role's loop. A loop that
does not answer in time is reported as unhealthy.

    ========  ============================================  =====================================================
    path      200                                           503
    ========  ============================================  =====================================================
    /healthz  the loop turns                                it has not turned for some seconds
    /readyz   connected and able to work                    why not, in one line
    /metrics  Prometheus' text format                       as /healthz
    ========  ============================================  =====================================================
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable
from http import HTTPStatus
from typing import Final, Protocol, TypeVar

from prometheus_client import CONTENT_TYPE_LATEST, ProcessCollector, generate_latest

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.monitoring.config import MonitoringConfig, address
from fleetfed.shared.monitoring.samples import Samples
from fleetfed.shared.system.http import TEXT, HttpRequest, HttpResponse, HttpServer

_log = logging.getLogger(__name__)

T = TypeVar("T")

_PATIENCE: Final = 5.0
"""Seconds within which a loop that turns answers."""
_CONNECTIONS: Final = 64


class MonitoredRole(Protocol):
    """A role that reports metrics. Both methods run on its event loop."""

    def not_ready_reason(self) -> str:
        """Return why the role cannot work now, in one line; empty if it can."""

    def collect_all(self) -> Samples:
        """Collect what is in memory. This must be quick; `Samples.defer` takes the rest."""


class MonitoringServer:
    """HTTP server for metrics and health checks. Create it on the role's event loop.

    Args:
        config: where to listen.
        watched: the role.
        patience: seconds within which the loop has to answer.

    Attributes:
        port: where it listens; 0 where it does not.

    Raises:
        ConfigError: the address cannot be listened on.
    """

    def __init__(self, config: MonitoringConfig, watched: MonitoredRole, *, patience: float = _PATIENCE) -> None:
        self.port = 0
        self._role_loop = asyncio.get_running_loop()
        self._watched = watched
        self._patience = patience
        self._process = ProcessCollector(registry=None)
        self._http = HttpServer(self.answer, connections=_CONNECTIONS, seconds=_PATIENCE + patience)
        self._loop: asyncio.AbstractEventLoop | None = None
        if not config.listen:
            return
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="monitoring", daemon=True)
        self._thread.start()
        try:
            asyncio.run_coroutine_threadsafe(self._http.start(*address(config.listen)), self._loop).result()
        except OSError as error:
            self.close()
            raise ConfigError(
                f"monitoring.listen: cannot listen on {config.listen}: {error.strerror or error}; choose another "
                "port, or leave the setting empty"
            ) from error
        self.port = self._http.port
        _log.info("metrics on http://%s:%d/metrics", config.listen.rpartition(":")[0], self.port)

    def close(self) -> None:
        """Stop listening; may be called again."""
        loop, self._loop = self._loop, None
        if loop is not None:
            asyncio.run_coroutine_threadsafe(self._http.stop(), loop).result()
            loop.call_soon_threadsafe(loop.stop)
            self._thread.join()
            loop.close()

    async def answer(self, request: HttpRequest) -> HttpResponse:
        """Return the response to one request."""
        try:
            match request.path:
                case "/healthz":
                    await self._ask(lambda: None)
                    return _text("ok")
                case "/readyz":
                    reason = await self._ask(self._watched.not_ready_reason)
                    return _text(reason, HTTPStatus.SERVICE_UNAVAILABLE) if reason else _text("ok")
                case "/metrics":
                    samples = await self._ask(self._watched.collect_all)
                    # In a thread, since a slow disk must not keep a health check waiting.
                    metrics = await asyncio.to_thread(generate_latest, samples)
                    return HttpResponse(HTTPStatus.OK, metrics + generate_latest(self._process), CONTENT_TYPE_LATEST)
        except TimeoutError:
            return _text(
                f"the event loop has made no progress for {self._patience:g} s", HTTPStatus.SERVICE_UNAVAILABLE
            )
        return _text("the available paths are /metrics, /healthz and /readyz", HTTPStatus.NOT_FOUND)

    async def _ask(self, question: Callable[[], T]) -> T:
        """Call a function on the role's event loop and return its result."""

        async def ask() -> T:
            return question()

        async with asyncio.timeout(self._patience):
            return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(ask(), self._role_loop))


def _text(line: str, status: HTTPStatus = HTTPStatus.OK) -> HttpResponse:
    return HttpResponse(status, f"{line}\n".encode(), TEXT)
