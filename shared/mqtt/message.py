"""MQTT messages as a client sees them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from fleetfed.shared.errors import LocalProtocolError


class Message(NamedTuple):
    """A received message; ``packet_id`` is 0 at QoS 0.

    Only an MQTT 5 request has ``response_topic`` and ``correlation``. ``response_topic`` includes any ``topic_prefix``.
    """

    topic: str
    payload: bytes
    retain: bool
    packet_id: int
    response_topic: str = ""
    correlation: bytes = b""


@dataclass(frozen=True, slots=True, kw_only=True)
class WillMessage:
    """The message that the broker publishes when a client's connection is lost.

    Attributes:
        payload: the message, or a function that returns it and is called once for each connection attempt.
    """

    topic: str
    payload: bytes | Callable[[], bytes]
    qos: int = 0
    retain: bool = False

    def next_payload(self) -> bytes:
        """Return the payload for a new connection attempt."""
        return self.payload if isinstance(self.payload, bytes) else self.payload()


def check_topic(topic: str) -> None:
    """Reject a topic that nobody can publish on.

    Raises:
        LocalProtocolError: it is empty, contains a wildcard or NUL, or is not a string of at most 65,535 bytes.
    """
    try:
        size = len(topic.encode())
    except UnicodeEncodeError:
        size = 0
    if not 0 < size < 1 << 16 or any(character in topic for character in "+#\0"):
        raise LocalProtocolError(f"{topic[:100]!r} is not a valid topic for publishing")
