"""The module ``fleetfed.fleet.inspect_address``. It runs on a host, whose Python may be older than FleetFed's."""

from __future__ import annotations

import pwd
import socket
from contextlib import suppress
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule

DOCUMENTATION = """
module: inspect_address
short_description: Tells whether a service could serve at an address on this host
description: It connects to nothing, and changes nothing.
author: FleetFed
options:
  host:
    description: The name or IP address by which members reach this host.
    type: str
    required: true
  port:
    description: The TCP port.
    type: int
    required: true
"""
RETURN = """
addresses:
  description: The IP addresses of the name; empty if it does not resolve.
  type: list
  returned: always
is_local:
  description: Whether this host has one of them. Behind NAT, it has none.
  type: bool
  returned: always
listeners:
  description: The users whose processes listen on the port. FleetFed's container appears as C(10001).
  type: list
  returned: always
first_unprivileged_port:
  description: The lowest port that needs no capability.
  type: int
  returned: always
"""
_LISTEN_STATE = "0A"
_CONTAINER_UID = 10001
_USUAL_FIRST_UNPRIVILEGED_PORT = 1024


def resolve(host: str) -> list[str]:
    """Return the IP addresses of a name; empty if it has none."""
    try:
        return sorted({str(entry[4][0]) for entry in socket.getaddrinfo(host, None)})
    except (OSError, UnicodeError):
        return []


def is_local(address: str) -> bool:
    """Return whether this host has an IP address."""
    with suppress(OSError), socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as probe:
        probe.bind((address, 0))
        return True
    return False


def listeners(port: int) -> list[str]:
    """Return the users whose processes listen on a TCP port."""
    users = set()
    for table in filter(Path.exists, (Path("/proc/net/tcp"), Path("/proc/net/tcp6"))):
        for line in table.read_text().splitlines()[1:]:
            _, local, _, state, _, _, _, uid, *_ = line.split()
            if state == _LISTEN_STATE and int(local.rpartition(":")[2], 16) == port:
                users.add(_user_name(int(uid)))
    return sorted(users)


def _user_name(uid: int) -> str:
    if uid != _CONTAINER_UID:
        with suppress(KeyError):
            return pwd.getpwuid(uid).pw_name
    return str(uid)


def _first_unprivileged_port() -> int:
    try:
        return int(Path("/proc/sys/net/ipv4/ip_unprivileged_port_start").read_text())
    except OSError:
        return _USUAL_FIRST_UNPRIVILEGED_PORT


def main() -> None:
    """Ansible's entry point."""
    options = {"host": {"type": "str", "required": True}, "port": {"type": "int", "required": True}}
    module = AnsibleModule(options, supports_check_mode=True)
    addresses = resolve(module.params["host"])
    module.exit_json(
        changed=False,
        addresses=addresses,
        is_local=any(map(is_local, addresses)),
        listeners=listeners(module.params["port"]),
        first_unprivileged_port=_first_unprivileged_port(),
    )


if __name__ == "__main__":
    main()
