"""Broker configuration (``broker.toml``), for Mosquitto and the embedded broker.

Example of a file::

    host = ""
    port = 8883
    acl_file = "acl"

    [tls]
    ca = "ca.pem"
    cert = "broker.pem"
    key = "broker.key"
    crl = "crl.pem"

    [limits]
    max_connections = 2000

Relative paths are resolved against the file's directory. Unknown keys are rejected.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

from fleetfed.shared import config
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.mqtt.config import is_loopback
from fleetfed.shared.mqtt.tls import TlsFiles
from fleetfed.shared.schema import INTERNAL_METADATA
from fleetfed.shared.wire.limits import KIB, MIB


@dataclass(frozen=True, slots=True, kw_only=True)
class BrokerLimits:
    """Limits on clients and messages.

    Attributes:
        max_packet: The maximum packet size in bytes. A client that exceeds it is disconnected. Members send at most
            125 KiB.
        max_connections: The maximum number of simultaneous connections. Mosquitto only.
        max_inflight: The maximum number of unacknowledged messages to one client.
        max_queued_messages: The maximum number of messages queued for one session. Further messages are dropped.
        max_queued_bytes: The maximum number of bytes queued for one session. Mosquitto only.
    """

    max_packet: int = 128 * KIB
    max_connections: int = 8192
    max_inflight: int = field(default=64, metadata=INTERNAL_METADATA)
    max_queued_messages: int = field(default=20_000, metadata=INTERNAL_METADATA)
    max_queued_bytes: int = field(default=64 * MIB, metadata=INTERNAL_METADATA)

    def __post_init__(self) -> None:
        if self.max_connections <= 0:
            raise ConfigError(f"limits.max_connections is {self.max_connections}, but it must be positive")
        if not KIB <= self.max_packet <= 256 * MIB:
            raise ConfigError(f"limits.max_packet is {self.max_packet}, but it must be between 1024 bytes and 256 MiB")


@dataclass(frozen=True, slots=True)
class BrokerConfig:
    """Settings of one broker.

    Attributes:
        host: The address to listen on, or empty for all IPv4 and IPv6 addresses. The embedded broker accepts only
            a loopback address.
        port: The TCP port to listen on. 0 picks a free port.
        tls: The files for mutual TLS. If omitted, the listener is unencrypted. That is allowed only on a loopback
            address, because a client could then claim any identity.
        acl_file: An ACL file in Mosquitto's format. If omitted, everything is allowed.
        limits: Limits on clients and messages.
    """

    host: str = "127.0.0.1"
    port: int = 0
    tls: TlsFiles | None = None
    acl_file: Path | None = None
    limits: BrokerLimits = field(default_factory=BrokerLimits)

    def __post_init__(self) -> None:
        if not 0 <= self.port <= 0xFFFF:
            raise ConfigError(f"port {self.port} is out of range; expected 0 to 65535")
        if self.tls is None and not is_loopback(self.host):
            raise ConfigError(f"`host` is {self.host!r}, which is not a loopback address, so [tls] is required")


def load_config(path: Path) -> BrokerConfig:
    """Read ``broker.toml``; relative paths start at its directory.

    Raises:
        ConfigError: the file is missing, is not TOML, or has an unknown key or an invalid value.
    """
    return config.load(BrokerConfig, path)


def broker_tls(identity: Path) -> TlsFiles:
    """Return the TLS files in a broker's identity directory.

    Raises:
        ConfigError: the directory has no TLS files.
    """
    tls = (identity / "tls").absolute()
    if not (tls / "crl.pem").exists():
        raise ConfigError(
            f"{identity} has no broker identity; run `fleetfed join` with the invitation again, "
            "or name the directory of an identity with `--role broker`"
        )
    return TlsFiles(ca=tls / "ca.pem", cert=tls / "cert.pem", key=tls / "key.pem", crl=tls / "crl.pem")
