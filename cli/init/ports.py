"""Check that the hub of `init --here` can use its name and ports, before they go into certificates and settings."""

from __future__ import annotations

import socket

from fleetfed.cli.init.new_fleet import NewFleet
from fleetfed.cli.join.low_ports import check_enrollment_port
from fleetfed.shared.errors import ConfigError


def check_ports(fleet: NewFleet) -> None:
    """Listen on each of the hub's ports, and connect to it by the hub's name. A low broker port needs root.

    Raises:
        ConfigError: A port is taken or reserved for root, or the name does not lead to this machine.
    """
    check_enrollment_port(fleet.port, remedy="Choose a higher --port")
    for option, port in fleet.hub_ports.items():
        _check_port(fleet.hosts[0], port, option)


def _check_port(host: str, port: int, option: str) -> None:
    has_ipv6 = socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if has_ipv6 else socket.AF_INET
    try:
        server = socket.create_server(("", port), family=family, dualstack_ipv6=has_ipv6)
    except OSError as error:
        raise ConfigError(f"the hub cannot use port {port}: {error.strerror}. Choose a different {option}") from error
    with server:
        server.settimeout(5)
        try:
            with socket.create_connection((host, port), timeout=5):
                connection, _ = server.accept()
                connection.close()
        except OSError as error:
            raise ConfigError(
                f"{host} does not lead to this machine's port {port}: {error}. Pass this machine's name or address "
                "with --hub, or add the name to /etc/hosts"
            ) from error
