"""MQTT 3.1.1 and 5 packets as frozen values; `fleetfed_testing.mqtt.codec` encodes and decodes them."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final

from fleetfed_testing.mqtt.properties import Buffer, Properties

V3: Final = 4
"""Protocol level of MQTT 3.1.1."""
V5: Final = 5


class PacketType(IntEnum):
    """Packet types: the upper four bits of a packet's first byte."""

    CONNECT = 1
    CONNACK = 2
    PUBLISH = 3
    PUBACK = 4
    PUBREC = 5
    PUBREL = 6
    PUBCOMP = 7
    SUBSCRIBE = 8
    SUBACK = 9
    UNSUBSCRIBE = 10
    UNSUBACK = 11
    PINGREQ = 12
    PINGRESP = 13
    DISCONNECT = 14
    AUTH = 15


@dataclass(frozen=True, slots=True, kw_only=True)
class WillMessage:
    """The message that the broker publishes when a client's connection is lost."""

    topic: str
    payload: bytes
    qos: int = 0
    retain: bool = False
    properties: Properties = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class Connect:
    """Request for a session; ``version`` is the protocol level."""

    version: int
    client_id: str
    clean_start: bool = True
    keepalive: int = 0
    username: str | None = None
    password: bytes | None = None
    will: WillMessage | None = None
    properties: Properties = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class ConnAck:
    """Answer to CONNECT; ``code`` is a reason code (5) or a return code (3.1.1)."""

    session_present: bool
    code: int
    properties: Properties = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class Publish:
    """Application message; ``packet_id`` is 0 exactly when ``qos`` is 0."""

    topic: str
    payload: Buffer
    qos: int = 0
    retain: bool = False
    dup: bool = False
    packet_id: int = 0
    properties: Properties = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class Acknowledgement:
    """Answer to a message, or to another acknowledgement of it."""

    packet_id: int
    code: int = 0
    properties: Properties = field(default_factory=dict)


class PubAck(Acknowledgement):
    """Acknowledgement of a QoS 1 message."""

    __slots__ = ()


class PubRec(Acknowledgement):
    """First acknowledgement of a QoS 2 message."""

    __slots__ = ()


class PubRel(Acknowledgement):
    """Release of a QoS 2 message."""

    __slots__ = ()


class PubComp(Acknowledgement):
    """Completion of a QoS 2 message."""

    __slots__ = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Subscription:
    """One topic filter of SUBSCRIBE with its options."""

    topic_filter: str
    qos: int = 0
    no_local: bool = False
    retain_as_published: bool = False
    retain_handling: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Subscribe:
    """Request to add subscriptions."""

    packet_id: int
    subscriptions: tuple[Subscription, ...]
    properties: Properties = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class SubAck:
    """Answer to SUBSCRIBE, with one code per filter: the granted QoS, or 0x80 and above."""

    packet_id: int
    codes: tuple[int, ...]
    properties: Properties = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class Unsubscribe:
    """Request to remove subscriptions."""

    packet_id: int
    filters: tuple[str, ...]
    properties: Properties = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class UnsubAck:
    """Answer to UNSUBSCRIBE, with one code per filter (5); 3.1.1 has none on the wire."""

    packet_id: int
    codes: tuple[int, ...] = ()
    properties: Properties = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class PingReq:
    """Keepalive request."""


@dataclass(frozen=True, slots=True)
class PingResp:
    """Answer to PINGREQ."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Disconnect:
    """Last packet of a connection."""

    code: int = 0
    properties: Properties = field(default_factory=dict)


Packet = (
    Connect
    | ConnAck
    | Publish
    | PubAck
    | PubRec
    | PubRel
    | PubComp
    | Subscribe
    | SubAck
    | Unsubscribe
    | UnsubAck
    | PingReq
    | PingResp
    | Disconnect
)
