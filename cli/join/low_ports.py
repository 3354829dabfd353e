"""Decide which service may listen on a port that the kernel reserves for root."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from fleetfed.cli.join.services import LocalService
from fleetfed.cli.join.settings import Table
from fleetfed.shared.errors import ConfigError

LIMIT_FILE: Final = Path("/proc/sys/net/ipv4/ip_unprivileged_port_start")
"""Holds the lowest port that needs no capability. It also applies to IPv6."""
_USUAL_FIRST_UNPRIVILEGED_PORT: Final = 1024


def needs_capability(service: LocalService, settings: Table) -> bool:
    """Return whether a service gets ``CAP_NET_BIND_SERVICE``. Only a broker on a low port does.

    ``settings`` must come from root's file. From a file in its own directory, a service could grant it to itself.
    """
    if service.name != "broker" or "port" not in settings:
        return False
    # A lowered limit does not count, because the broker must still restart after someone resets it.
    limit = max(_first_unprivileged_port(), _USUAL_FIRST_UNPRIVILEGED_PORT)
    return int(settings["port"]) < limit


def check_enrollment_port(port: int, *, remedy: str) -> None:
    """Raise `ConfigError` if the enrollment service, which gets no capability, cannot listen on ``port`` here."""
    limit = _first_unprivileged_port()
    if 0 < port < limit:
        raise ConfigError(
            f"the enrollment service cannot listen on port {port}, because this machine reserves the ports below "
            f"{limit} for root. Only the broker can use such a port. {remedy}"
        )


def _first_unprivileged_port() -> int:
    try:
        return int(LIMIT_FILE.read_text())
    except OSError:
        # Kernels before 4.11 have a fixed limit.
        return _USUAL_FIRST_UNPRIVILEGED_PORT
