"""Broker configuration (``broker.toml``), including the limits and what each one costs.

Example of a file::

    host = "0.0.0.0"
    port = 8883
    acl_file = "acl"
    persistence_dir = "state"

    [tls]
    ca = "ca.pem"
    cert = "broker.pem"
    key = "broker.key"
    crl = "crl.pem"

    [limits]
    max_connections = 2000

    [bridge]                            # Mosquitto only
    host = "mqtt.example.org"
    tls = { ca = "bridge/ca.pem", cert = "bridge/cert.pem", key = "bridge/key.pem" }

Relative paths are taken from the file's own directory. Unknown keys are rejected.
"""

from __future__ import annotations

from dataclasses import dataclass, field, fields
from pathlib import Path

from fleetfed.shared import config
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.mqtt.config import is_loopback
from fleetfed.shared.mqtt.tls import TlsFiles
from fleetfed.shared.schema import INTERNAL
from fleetfed.shared.wire.limits import KIB, MIB


@dataclass(frozen=True, slots=True, kw_only=True)
class BrokerLimits:
    """Limits on clients, messages and memory.

    Attributes:
        max_packet: The maximum packet size in bytes. A client that exceeds it is disconnected (0x95). Members send at
            most 125 KiB.
        max_connections: The maximum number of simultaneous connections. At the limit, a new connection replaces the
            oldest one without a session. If there is none, the new connection is closed.
        max_sessions: The maximum number of sessions, connected or not. Further sessions are rejected (0x97).
        connect_timeout: The number of seconds that a new connection has to send CONNECT.
        max_keepalive: The maximum keepalive in seconds. It applies to MQTT 5 clients that request a longer one, or
            none.
        max_session_expiry: The maximum number of seconds that a session is kept after its connection ends.
        receive_maximum: The maximum number of unacknowledged QoS 1 and 2 messages from one client.
        max_inflight: The maximum number of unacknowledged QoS 1 and 2 messages to one client.
        max_subscriptions: The maximum number of topic filters per session.
        high_water: The queue size of a connected subscriber, in bytes, above which its publishers wait for their
            PUBACK. A site's node never waits for its members.
        memory_high_water: The total queue size limit for connected subscribers, in bytes. Each message counts once.
            Above the limit, the broker stops reading from clients at the congested site, unless they owe
            acknowledgments. Above twice the limit, it does so at all sites. Reading resumes at half the limit. Messages
            from nodes to their members are counted separately. If they exceed the limit, the member that is furthest
            behind is disconnected.
        stall_timeout: The number of seconds without progress after which a subscriber that blocks others is
            disconnected.
        max_queued_messages: The maximum number of messages queued for one offline session. Further messages are dropped
            and counted.
        max_queued_bytes: The maximum number of bytes queued for one offline session.
        max_offline_bytes: The maximum number of bytes queued for all offline sessions together.
        max_retained_messages: The maximum number of retained messages from one site's node. Further messages are
            rejected (0x97) and counted.
        max_retained_bytes: The maximum total size of the retained messages from one site's node, in bytes.
        max_member_retained_messages: The maximum number of retained messages from one member. Further messages are
            rejected (0x97) and counted.
        max_member_retained_bytes: The maximum total size of the retained messages from one member, in bytes.
        max_message_rate: The maximum number of messages per second that a member may publish to its node, averaged over
            ten seconds. A member that exceeds it is throttled. 0 means no limit.
        max_byte_rate: The maximum number of bytes per second that a member may publish to its node, averaged over ten
            seconds. 0 means no limit.
    """

    max_packet: int = 128 * KIB
    max_connections: int = 8192
    max_sessions: int = field(default=20_000, metadata=INTERNAL)
    connect_timeout: float = field(default=10.0, metadata=INTERNAL)
    max_keepalive: int = field(default=300, metadata=INTERNAL)
    max_session_expiry: int = field(default=7 * 86_400, metadata=INTERNAL)
    receive_maximum: int = field(default=64, metadata=INTERNAL)
    max_inflight: int = field(default=64, metadata=INTERNAL)
    max_subscriptions: int = field(default=1024, metadata=INTERNAL)
    high_water: int = field(default=8 * MIB, metadata=INTERNAL)
    memory_high_water: int = 64 * MIB
    stall_timeout: float = field(default=60.0, metadata=INTERNAL)
    max_queued_messages: int = field(default=20_000, metadata=INTERNAL)
    max_queued_bytes: int = field(default=64 * MIB, metadata=INTERNAL)
    max_offline_bytes: int = 256 * MIB
    max_retained_messages: int = field(default=100_000, metadata=INTERNAL)
    max_retained_bytes: int = 1024 * MIB
    max_member_retained_messages: int = field(default=16, metadata=INTERNAL)
    max_member_retained_bytes: int = field(default=512 * KIB, metadata=INTERNAL)
    max_message_rate: int = 100
    max_byte_rate: int = 0

    def __post_init__(self) -> None:
        may_be_zero = {"max_message_rate", "max_byte_rate", "max_session_expiry"}
        for item in fields(self):
            value = getattr(self, item.name)
            if value < 0 or (value == 0 and item.name not in may_be_zero):
                raise ConfigError(f"limits.{item.name} is {value}, but it must be positive")
        if self.max_packet < KIB or self.max_packet > 256 * MIB:
            raise ConfigError(f"limits.max_packet is {self.max_packet}, but it must be between 1024 bytes and 256 MiB")
        for name in ("receive_maximum", "max_inflight", "max_keepalive"):
            if getattr(self, name) > 0xFFFF:
                raise ConfigError(f"limits.{name} is {getattr(self, name)}, but MQTT allows at most 65535")


@dataclass(frozen=True, slots=True, kw_only=True)
class Bridge:
    """Connection from a site's broker to the upstream broker. Mosquitto only.

    Attributes:
        host: The upstream broker's host name. It must appear in that broker's certificate.
        port: The upstream broker's TCP port.
        tls: The bridge's identity, created by ``fleetfed keys issue --role bridge``. ``crl`` is not checked.
        keepalive: The idle time in seconds after which the bridge sends a ping. The connection is considered lost after
            1.5 times this interval. It must exceed the time that the link needs to transfer 120 KiB, so use 60 for 32
            kbit/s.
        reconnect_cap: The maximum delay between connection attempts, in seconds.
    """

    host: str
    port: int = 8883
    tls: TlsFiles
    keepalive: int = 15
    reconnect_cap: int = field(default=30, metadata=INTERNAL)

    def __post_init__(self) -> None:
        if not self.host or any(character.isspace() for character in self.host):
            raise ConfigError(
                f"bridge.host {self.host!r} is invalid; expected the hostname or address of the upstream broker"
            )
        if not 1 <= self.port <= 0xFFFF:
            raise ConfigError(f"bridge.port {self.port} is out of range; expected 1 to 65535")
        if not 5 <= self.keepalive <= 300:
            raise ConfigError(f"bridge.keepalive {self.keepalive} is out of range; expected 5 to 300 seconds")
        if not 1 <= self.reconnect_cap <= 3600:
            raise ConfigError(f"bridge.reconnect_cap {self.reconnect_cap} is out of range; expected 1 to 3600 seconds")


@dataclass(frozen=True, slots=True)
class BrokerConfig:
    """Settings of one broker with one or two listeners.

    Attributes:
        host: The address to listen on.
        port: The TCP port to listen on. 0 picks a free port.
        tls: The files for mutual TLS. If omitted, the listener is unencrypted. That is allowed only on a loopback
            address, because a client could then claim any identity.
        acl_file: An ACL file in Mosquitto's format. If omitted, everything is allowed.
        persistence_dir: The directory in which retained messages, persistent sessions and their queues are stored. If
            omitted, they are kept only in memory.
        plain_port: The port of a second, unencrypted listener on 127.0.0.1, for measurements and tests. 0 picks a free
            port.
        limits: Limits on clients, messages and memory.
        bridge: The connection to the upstream broker. The embedded broker does not support it.
    """

    host: str = "127.0.0.1"
    port: int = 0
    tls: TlsFiles | None = None
    acl_file: Path | None = None
    persistence_dir: Path | None = None
    plain_port: int | None = None
    limits: BrokerLimits = field(default_factory=BrokerLimits)
    bridge: Bridge | None = None

    def __post_init__(self) -> None:
        for port in (self.port, self.plain_port or 0):
            if not 0 <= port <= 0xFFFF:
                raise ConfigError(f"port {port} is out of range; expected 0 to 65535")
        if self.tls is None and not is_loopback(self.host):
            raise ConfigError(f"`host` is {self.host}, which is not a loopback address, so [tls] is required")
        if self.tls is None and self.plain_port is not None:
            raise ConfigError(
                "plain_port is set, but the main listener does not use TLS; remove plain_port or add [tls]"
            )


def load_config(path: Path) -> BrokerConfig:
    """Read ``broker.toml``; relative paths start at its directory.

    Raises:
        ConfigError: the file is missing, is not TOML, or has a key or a value that it must not have.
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
            f"{identity} has no broker identity; issue one with `fleetfed keys issue broker --role broker --host NAME`"
        )
    return TlsFiles(ca=tls / "ca.pem", cert=tls / "cert.pem", key=tls / "key.pem", crl=tls / "crl.pem")
