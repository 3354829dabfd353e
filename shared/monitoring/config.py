"""Configuration of the metrics endpoint (the ``[monitoring]`` table)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.schema import Length


@dataclass(frozen=True, slots=True, kw_only=True)
class MonitoringConfig:
    """Settings of the HTTP server for Prometheus.

    Attributes:
        listen: The ``host:port`` on which to serve ``/metrics``, ``/healthz`` and ``/readyz``. The server has no TLS
            and no authentication, so use an address that only the scraper can reach, such as ``127.0.0.1:9465``. Leave
            it empty to disable the server.
    """

    listen: Annotated[str, Length(0, 300)] = ""

    def __post_init__(self) -> None:
        if self.listen:
            address(self.listen)


def address(listen: str) -> tuple[str, int]:
    """Host and port of ``host:port``; an IPv6 address is in brackets.

    Raises:
        ConfigError: it is not a valid address.
    """
    host, colon, port = listen.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise ConfigError(f'`listen` is {listen!r}; enclose an IPv6 address in brackets, as in "[::1]:9465"')
    if not colon or not host or any(c.isspace() for c in host) or not port.isdecimal() or int(port) > 0xFFFF:
        raise ConfigError(
            f'`listen` is {listen!r}; use "host:port" (such as "127.0.0.1:9465"), or "" to disable the endpoint'
        )
    return host, int(port)
