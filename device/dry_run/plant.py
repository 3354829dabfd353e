"""A minimal MQTT 5 server for one sensor process. A device has no broker, and a dry run must not use the owner's."""

from __future__ import annotations

import socket
from collections.abc import Sequence
from contextlib import suppress
from typing import IO, Final

from paho.mqtt.client import topic_matches_sub
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import VariableByteIntegers

from fleetfed.shared.data.sensor_config import SensorBroker
from fleetfed.shared.system.logs import make_thread

_MAX_PACKET_BYTES: Final = 1 << 16
_NO_PROPERTIES: Final = b"\0"
_QOS_1_FLAGS: Final = 0b10


class ScriptedPlant:
    """Accepts one client on loopback, and sends it the messages that it subscribes to.

    Args:
        messages: The topic and the payload of each message.

    Attributes:
        address: Where to connect.
        unconfirmed: The number of messages that the client has not acknowledged.
        received: The client's last payload on each topic.
    """

    def __init__(self, messages: Sequence[tuple[str, bytes]]) -> None:
        self._messages = messages
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = SensorBroker(host="127.0.0.1", port=self._listener.getsockname()[1])
        self.unconfirmed = len(messages)
        self.received: dict[str, bytes] = {}
        make_thread(self._serve, name="plant").start()

    def close(self) -> None:
        """Stop listening."""
        with self._listener, suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)

    def _serve(self) -> None:
        # Errors can be ignored here: if the connection ends early, the script's wait for messages fails.
        with suppress(OSError, EOFError):
            client, _ = self._listener.accept()
            with client, client.makefile("rb") as stream:
                while True:
                    client.sendall(self._answer(*_read_packet(stream)))

    def _answer(self, kind: int, body: bytes) -> bytes:
        match kind:
            case PacketTypes.CONNECT:
                return _packet(PacketTypes.CONNACK, bytes(2) + _NO_PROPERTIES)
            case PacketTypes.SUBSCRIBE:
                return self._subscribe(body)
            case PacketTypes.PUBLISH:
                topic, after_topic = _take_string(body)
                self.received[topic] = _skip_properties(after_topic[2:])
                return _packet(PacketTypes.PUBACK, after_topic[:2])
            case PacketTypes.PUBACK:
                self.unconfirmed -= 1
            case PacketTypes.PINGREQ:
                return _packet(PacketTypes.PINGRESP, b"")
        return b""

    def _subscribe(self, body: bytes) -> bytes:
        filters = []
        unread = _skip_properties(body[2:])
        while unread:
            topic_filter, with_options = _take_string(unread)
            filters.append(topic_filter)
            unread = with_options[1:]
        packets = [_packet(PacketTypes.SUBACK, body[:2] + _NO_PROPERTIES + b"\1" * len(filters))]
        for number, (topic, payload) in enumerate(self._messages, start=1):
            if any(topic_matches_sub(topic_filter, topic) for topic_filter in filters):
                header = len(topic).to_bytes(2) + topic.encode("ascii") + number.to_bytes(2) + _NO_PROPERTIES
                packets.append(_packet(PacketTypes.PUBLISH, header + payload, flags=_QOS_1_FLAGS))
        return b"".join(packets)


def _packet(kind: int, body: bytes, *, flags: int = 0) -> bytes:
    length: bytes = VariableByteIntegers.encode(len(body))  # type: ignore[no-untyped-call]
    return bytes([kind << 4 | flags]) + length + body


def _read_packet(stream: IO[bytes]) -> tuple[int, bytes]:
    """Return the type and the body of the next packet. Raise `EOFError` at end of stream or if it is too large."""
    kind = _read(stream, 1)[0] >> 4
    size = 0
    for shift in (0, 7, 14):
        (byte,) = _read(stream, 1)
        size |= (byte & 0x7F) << shift
        if byte < 0x80 and size <= _MAX_PACKET_BYTES:
            return kind, _read(stream, size)
    raise EOFError


def _read(stream: IO[bytes], size: int) -> bytes:
    data = stream.read(size)
    if len(data) < size:
        raise EOFError
    return data


def _take_string(data: bytes) -> tuple[str, bytes]:
    end = 2 + int.from_bytes(data[:2])
    return data[2:end].decode(errors="replace"), data[end:]


def _skip_properties(data: bytes) -> bytes:
    size, length = VariableByteIntegers.decode(data)  # type: ignore[no-untyped-call]
    return data[length + size :]
