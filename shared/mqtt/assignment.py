"""The broker that the hub has assigned to an enrolled device. It changes when the device moves to another site."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any, Final

from fleetfed.shared import config
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.system.files import write_atomic

ASSIGNMENT_FILE: Final = "broker.toml"
_HOST_PATTERN: Final = re.compile(r"[\w-]{1,63}(\.[\w-]{1,63})*\.?|[0-9A-Fa-f]*:[0-9A-Fa-f:.]+", re.ASCII)


def assign_broker(identity: Path, host: str, port: int) -> None:
    """Record the broker's address in an identity directory.

    Raises:
        RemoteProtocolError: `MALFORMED`: ``host`` is not a host name or an IP address.
    """
    # If an invalid host were stored, the device could neither start nor ask the hub for another address.
    if not _HOST_PATTERN.fullmatch(host):
        raise RemoteProtocolError(RejectReason.MALFORMED, f"the hub assigned the invalid broker host {host!r}")
    path = identity / ASSIGNMENT_FILE
    content = f"host = {json.dumps(host)}\nport = {port}\n".encode()
    if not path.exists() or path.read_bytes() != content:
        write_atomic(path, content)


def read_member_config(path: Path) -> dict[str, Any]:
    """Read a member's TOML file. If its ``[broker]`` has no host, the assigned address is filled in.

    Raises:
        ConfigError: The file is missing or is not TOML.
    """
    table = config.read(path)
    configured = table.get("broker", {})
    assigned = path.parent / str(table.get("identity", "identity")) / ASSIGNMENT_FILE
    if isinstance(configured, dict) and "host" not in configured and assigned.exists():
        table["broker"] = config.read(assigned) | configured
    return table
