"""Settings for the connection to a broker, the same for every role."""

from __future__ import annotations

import ipaddress
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Annotated, Any, Final

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.mqtt.tls import TlsFiles
from fleetfed.shared.schema import Length, Range
from fleetfed.shared.trust.identity import TLS_DIRECTORY
from fleetfed.shared.wire import limits

MAX_OTHERS: Final = 15
"""Nodes of one cluster, less the first."""


class Protocol(StrEnum):
    """The version of MQTT to speak."""

    AUTO = "auto"
    """5 first, 3.1.1 where the broker does not know it."""
    V5 = "5"
    V311 = "3.1.1"


@dataclass(frozen=True, slots=True, kw_only=True)
class Endpoint:
    """The ``[broker]`` table of every role's settings: where the broker is, and how to connect to it.

    Attributes:
        host: name or address; with TLS, the broker's certificate must name it.
        port: TCP port.
        others: further nodes of the same cluster, each ``HOST`` or ``HOST:PORT``; a member begins at the one that
            follows from its id, and goes on to the next where that one fails.
        tls: off only for a broker on this machine.
        ca, cert, key: PEM files; by default those in the identity's ``tls`` folder.
        crl: revocation lists for the broker's certificate; none: not checked.
        keepalive: seconds of silence until a probe.
        reconnect_cap: most seconds between attempts to connect.
    """

    host: Annotated[str, Length(1, 253)]
    port: Annotated[int, Range(1, 65535)] = 8883
    others: Annotated[tuple[str, ...], Length(0, MAX_OTHERS)] = ()
    tls: bool = True
    ca: Path | None = None
    cert: Path | None = None
    key: Path | None = None
    crl: Path | None = None
    keepalive: Annotated[int, Range(1, 300)] = 15
    reconnect_cap: Annotated[float, Range(0.0, 3600.0)] = 60.0

    def __post_init__(self) -> None:
        for host in (self.host, *(split_address(each, self.port)[0] for each in self.others)):
            try:
                host.encode("idna")
            except UnicodeError as error:
                raise ConfigError(f"{host!r} is no host name: correct [broker] host and others") from error
            if not self.tls and not is_loopback(host):
                raise ConfigError(f"tls = false is allowed only for a broker on this machine, and {host} is not")

    def connection(self, *, client_id: str, identity: Path, **changes: Any) -> ConnectionConfig:
        """Return the settings to connect as ``client_id``, with the identity in this folder.

        Args:
            client_id: the member's id.
            identity: its identity folder.
            **changes: other values of `ConnectionConfig`.
        """
        folder = identity / TLS_DIRECTORY
        files = TlsFiles(
            ca=self.ca or folder / "ca.pem",
            cert=self.cert or folder / "cert.pem",
            key=self.key or folder / "key.pem",
            crl=self.crl,
        )
        values = {
            "keepalive": self.keepalive,
            "reconnect_cap": self.reconnect_cap,
            **changes,
        }
        return ConnectionConfig(
            host=self.host,
            port=self.port,
            others=self.others,
            client_id=client_id,
            tls=files if self.tls else None,
            **values,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class ConnectionConfig:
    """One client's connection to one broker; `Endpoint.connection` makes it from the settings.

    Attributes:
        host: name or address; with TLS, the server's certificate must name it.
        port: TCP port.
        others: further nodes of the same cluster, each ``HOST`` or ``HOST:PORT``.
        client_id: the certificate's common name; it is also the broker's name for the session.
        tls: key material; only a broker on this machine may go without.
        keepalive: seconds of silence after which either side probes the other. A dead peer is noticed after at
            most twice this, or up to two minutes later during an upload.
            15 suits a node; a device on battery takes 60, which costs 0.2 MB per day.
        session_expiry: seconds for which the broker keeps subscriptions and undelivered messages.
        connect_timeout: seconds for TCP and for the broker's answer, each; TLS has three times as long.
        max_inflight: own messages that may wait for the broker's confirmation at once; the broker's own
            limit is respected where it is lower.
        receive_maximum: messages that the broker may send ahead of our confirmation (MQTT 5; an MQTT 3.1.1
            broker uses its own limit). Bounds memory together with ``max_packet``.
        queue_messages: received messages that wait for the handler before reading stops. QoS 0 messages are
            dropped and counted instead.
        queue_bytes: the same, in payload bytes.
        max_packet: largest packet accepted or sent, in bytes.
        reconnect_cap: upper bound of the back-off between attempts, in seconds.
        takes_turns: whether other programs use this identity for moments, as an operator's commands do.
        protocol: MQTT version; `Protocol.AUTO` unless a broker misbehaves.
    """

    host: str
    port: int = 8883
    others: tuple[str, ...] = ()
    client_id: str
    tls: TlsFiles | None = None
    keepalive: int = 15
    session_expiry: int = 86400
    connect_timeout: float = 10.0
    max_inflight: int = 64
    receive_maximum: int = 64
    queue_messages: int = 512
    queue_bytes: int = 64 * limits.MIB
    max_packet: int = limits.MAX_PACKET
    reconnect_cap: float = 60.0
    takes_turns: bool = False
    protocol: Protocol = Protocol.AUTO


def is_loopback(host: str) -> bool:
    """Return whether ``host`` certainly means this machine."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def split_address(text: str, port: int) -> tuple[str, int]:
    """``HOST`` or ``HOST:PORT``; an IPv6 address with a port is written ``[ADDRESS]:PORT``.

    >>> split_address("n2.example", 8883), split_address("[::1]:8884", 8883), split_address("::1", 8883)
    (('n2.example', 8883), ('::1', 8884), ('::1', 8883))

    Raises:
        ConfigError: it is neither.
    """
    host, number = text, str(port)
    if text.startswith("["):
        host, closed, rest = text[1:].partition("]")
        number = rest[1:] if rest.startswith(":") else "" if rest or not closed else number
    elif text.count(":") == 1:
        host, _, number = text.partition(":")
    if not host or len(host) > 253 or not number.isascii() or not number.isdigit() or not 1 <= int(number) <= 65535:
        raise ConfigError(f"{text!r} is no address: give HOST or HOST:PORT")
    return host, int(number)
