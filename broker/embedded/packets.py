"""Parse and encode the MQTT packets that FleetFed uses. No I/O."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

from fleetfed.shared.mqtt.properties import request_properties
from fleetfed.shared.mqtt.reasons import ReasonCode

# The flags of CONNECT (MQTT 5 §3.1.2.3).
_CLEAN_START_FLAG: Final = 0x02
_WILL_FLAG: Final = 0x04
_WILL_QOS_MASK: Final = 0x18
_WILL_RETAIN_FLAG: Final = 0x20
_USERNAME_FLAG: Final = 0x80
# The identifiers of properties (MQTT 5 §2.2.2.2).
_MAXIMUM_QOS_PROPERTY_ID: Final = 0x24
_MAXIMUM_PACKET_SIZE_PROPERTY_ID: Final = 0x27


class PacketError(Exception):
    """A packet is malformed, or uses a feature that this broker lacks. An MQTT 5 client is told the ``reason``."""

    def __init__(self, text: str, reason: ReasonCode = ReasonCode.MALFORMED_PACKET) -> None:
        super().__init__(text)
        self.reason = reason


@dataclass(frozen=True, slots=True)
class Message:
    """A published message, with a QoS of 0 or 1. ``properties`` is the result of `forwarded_properties`."""

    topic: str
    payload: bytes
    qos: int
    retain: bool
    properties: bytes = b""


@dataclass(frozen=True, slots=True, kw_only=True)
class Connect:
    """A CONNECT packet.

    Attributes:
        version5: Whether the client speaks MQTT 5 instead of 3.1.1.
        clean_start: Whether an existing session is discarded.
        persistent: Whether the session outlives the connection.
        keepalive: The maximum time between two packets from the client, in seconds. 0 means no limit.
        receive_maximum: The maximum number of unacknowledged messages that the client accepts.
        max_packet: The size of the largest packet that the client accepts, in bytes.
    """

    version5: bool
    client_id: str
    username: str | None
    clean_start: bool
    persistent: bool
    keepalive: int
    receive_maximum: int
    max_packet: int
    will: Message | None


@dataclass(slots=True)
class Fields:
    """The unread part of a packet. Every method raises `PacketError` if its field is truncated or invalid."""

    rest: bytes
    version5: bool = False

    def take(self, size: int) -> bytes:
        """Read ``size`` bytes."""
        if size > len(self.rest):
            raise PacketError("the packet is truncated")
        data = self.rest[:size]
        self.rest = self.rest[size:]
        return data

    def varint(self) -> int:
        """Read a variable byte integer (MQTT 5 §1.5.5)."""
        value = 0
        for shift in (0, 7, 14, 21):
            (byte,) = self.take(1)
            value |= (byte & 0x7F) << shift
            if byte < 0x80:
                return value
        raise PacketError("a length field exceeds four bytes")

    def binary(self) -> bytes:
        """Read length-prefixed bytes."""
        return self.take(int.from_bytes(self.take(2)))

    def string(self) -> str:
        """Read a length-prefixed string."""
        try:
            return self.binary().decode()
        except UnicodeDecodeError as error:
            raise PacketError("a string is not UTF-8") from error

    def topic(self) -> str:
        """Read a topic name."""
        topic = self.string()
        if not topic or any(mark in topic for mark in "+#\0"):
            raise PacketError(f"{topic[:100]!r} is not a valid topic name")
        return topic

    def properties(self) -> bytes:
        """Read the properties without parsing them. MQTT 3.1.1 has none."""
        return self.take(self.varint()) if self.version5 else b""


def parse_connect(body: bytes) -> Connect:
    """Parse the body of a CONNECT packet.

    Raises:
        PacketError: The packet is malformed, or is of an unsupported protocol version.
    """
    fields = Fields(body)
    protocol, (version, flags) = fields.string(), fields.take(2)
    if protocol != "MQTT" or version not in (4, 5):
        raise PacketError("the protocol is not MQTT 3.1.1 or 5")
    fields.version5 = version == 5
    keepalive = int.from_bytes(fields.take(2))
    properties = _connect_properties(fields.properties())
    client_id = fields.string()
    will = None
    if flags & _WILL_FLAG:
        fields.properties()
        will = Message(
            fields.topic(), fields.binary(), 1 if flags & _WILL_QOS_MASK else 0, bool(flags & _WILL_RETAIN_FLAG)
        )
    clean_start = bool(flags & _CLEAN_START_FLAG)
    return Connect(
        version5=fields.version5,
        client_id=client_id,
        username=fields.string() if flags & _USERNAME_FLAG else None,
        clean_start=clean_start,
        persistent=getattr(properties, "SessionExpiryInterval", 0) > 0 if fields.version5 else not clean_start,
        keepalive=keepalive,
        receive_maximum=getattr(properties, "ReceiveMaximum", 0xFFFF),
        max_packet=getattr(properties, "MaximumPacketSize", 0xFFFF_FFFF),
        will=will,
    )


def _connect_properties(data: bytes) -> Properties:
    properties = Properties(PacketTypes.CONNECT)  # type: ignore[no-untyped-call]
    try:
        properties.unpack(_prefix_with_length(data))  # type: ignore[no-untyped-call]
    except Exception as error:
        # paho's parser has no common exception type.
        raise PacketError("the properties of CONNECT are malformed") from error
    return properties


def forwarded_properties(data: bytes) -> bytes:
    """Return a PUBLISH packet's encoded properties, keeping only the response topic and the correlation data."""
    return b"".join(bytes([name]) + len(value).to_bytes(2) + value for name, value in request_properties(data).items())


def encode(kind: int, body: bytes = b"", flags: int = 0) -> bytes:
    """Encode a packet. ``kind`` is one of paho's `PacketTypes`."""
    return bytes([kind << 4 | flags]) + _prefix_with_length(body)


def encode_connack(*, session_present: bool, max_packet: int, version5: bool) -> bytes:
    """Return the CONNACK packet that accepts a client."""
    limits = bytes([_MAXIMUM_QOS_PROPERTY_ID, 1, _MAXIMUM_PACKET_SIZE_PROPERTY_ID]) + max_packet.to_bytes(4)
    return encode(PacketTypes.CONNACK, bytes([session_present, 0]) + encode_properties(version5, limits))


def encode_publish(message: Message, packet_id: bytes, *, duplicate: bool, version5: bool) -> bytes:
    """Return a PUBLISH packet. ``packet_id`` has two bytes for QoS 1, and none for QoS 0."""
    topic = message.topic.encode()
    body = (
        len(topic).to_bytes(2) + topic + packet_id + encode_properties(version5, message.properties) + message.payload
    )
    return encode(PacketTypes.PUBLISH, body, duplicate << 3 | message.qos << 1 | message.retain)


def encode_properties(version5: bool, data: bytes = b"") -> bytes:
    """Return the properties field of a packet. MQTT 3.1.1 has none."""
    return _prefix_with_length(data) if version5 else b""


def _prefix_with_length(data: bytes) -> bytes:
    size = len(data)
    digits = []
    while size >= 0x80:
        digits.append(size & 0x7F | 0x80)
        size >>= 7
    return bytes([*digits, size]) + data
