"""The brokers that the hub assigns: an enrolled device's, and that of a child gateway's parent.

An address changes when a device moves to another site, or when a gateway is replaced under another name.
"""

from __future__ import annotations

import json
import logging
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Annotated, Any, Final

from fleetfed.shared import config, toml_text
from fleetfed.shared.errors import ConfigError, RejectReason, RemoteProtocolError
from fleetfed.shared.mqtt.config import Endpoint
from fleetfed.shared.schema import Range
from fleetfed.shared.system.files import write_atomic

_log = logging.getLogger(__name__)

ASSIGNMENT_FILE: Final = "broker.toml"
PARENT_FILE: Final = "parent.toml"
"""The identity directory has the invitation's address, and the state directory the hub's latest answer."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ParentAddress:
    """Where a child gateway finds its parent.

    Attributes:
        gateway: The child's id.
        site: The parent's site.
        hub: The URL of the enrollment service, which knows the latest address.
        host, port: The parent's broker. An empty host means the broker of the child's own site.
    """

    gateway: str
    site: str
    hub: str
    host: str
    port: Annotated[int, Range(1, 65535)]

    @classmethod
    def invited(cls, identity: Path) -> ParentAddress | None:
        """Return the address in an identity directory, if it has one.

        Raises:
            ConfigError: The file is invalid.
        """
        return config.load(cls, identity / PARENT_FILE) if (identity / PARENT_FILE).exists() else None

    def to_toml(self) -> bytes:
        """Return the content of the file."""
        return toml_text.dumps(asdict(self)).encode()


def assign_broker(identity: Path, host: str, port: int) -> None:
    """Record the broker's address in a device's identity directory.

    Raises:
        RemoteProtocolError: `MALFORMED`: the settings would not accept this address.
    """
    _check_address(host, port)
    _write_if_changed(identity / ASSIGNMENT_FILE, f"host = {json.dumps(host)}\nport = {port}\n".encode())


def assign_parent(state: Path, address: ParentAddress) -> None:
    """Record the parent's address in a gateway's state directory. The errors are those of `assign_broker`."""
    _check_parent(address)
    _write_if_changed(state / PARENT_FILE, address.to_toml())


def _check_parent(address: ParentAddress) -> None:
    if address.host:
        _check_address(address.host, address.port)


def _check_address(host: str, port: int) -> None:
    """Load an address as the member's next start would. If that start failed, it could not ask the hub for another."""
    try:
        config.build(Endpoint, {"host": host, "port": port}, where="the broker's address")
    except ConfigError as error:
        detail = f"the hub assigned the invalid broker host {host!r} with port {port}. Check its gateway's --broker"
        raise RemoteProtocolError(RejectReason.MALFORMED, detail) from error


def _write_if_changed(path: Path, content: bytes) -> None:
    if not path.exists() or path.read_bytes() != content:
        write_atomic(path, content, mode=0o600)


def read_member_config(path: Path) -> dict[str, Any]:
    """Read a member's TOML file. If ``[broker]`` or ``[upstream.broker]`` has no host, the assigned one is filled in.

    Raises:
        ConfigError: The file is missing or is not TOML, or it disables TLS for an assigned host.
    """
    table = config.read(path)
    identity = path.parent / str(table.get("identity", "identity"))
    broker = table.get("broker", {})
    if not isinstance(broker, dict):
        return table
    if "host" not in broker and (identity / ASSIGNMENT_FILE).exists():
        _require_tls(path, "broker", broker)
        table["broker"] = config.read(identity / ASSIGNMENT_FILE) | broker
    upstream = table.get("upstream")
    configured = upstream.get("broker", {}) if isinstance(upstream, dict) else None
    if not isinstance(upstream, dict) or not isinstance(configured, dict) or "host" in configured:
        return table
    parent = _latest_parent(identity, path.parent / str(table.get("state", "state")))
    if parent is None or parent.site != upstream.get("site"):
        return table
    _require_tls(path, "upstream.broker", configured)
    if parent.host:
        upstream["broker"] = {"host": parent.host, "port": parent.port} | configured
    else:
        # The site's own connection then serves both sides.
        upstream.pop("broker", None)
    return table


def _require_tls(path: Path, table_name: str, configured: dict[str, Any]) -> None:
    # Only a local broker works without TLS. So the hub's next answer could make these settings invalid.
    if configured.get("tls") is False:
        raise ConfigError(
            f"{path}: [{table_name}] has tls = false, but the hub chooses its host. Set `host` there, or remove `tls`"
        )


def _latest_parent(identity: Path, state: Path) -> ParentAddress | None:
    invited = ParentAddress.invited(identity)
    if invited is None or not (state / PARENT_FILE).exists():
        return invited
    try:
        answered = config.load(ParentAddress, state / PARENT_FILE)
        _check_parent(answered)
    except (ConfigError, RemoteProtocolError) as error:
        _log.warning("using the parent's address from the invitation: %s", error)
        return invited
    # An earlier identity on this machine may have left its answer behind.
    is_own = answered == replace(invited, host=answered.host, port=answered.port)
    return answered if is_own else invited
