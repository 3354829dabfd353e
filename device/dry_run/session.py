"""A device's session without a network."""

from __future__ import annotations

import queue
from typing import Any

from fleetfed.device.link.session import ConnectionOpened, DeviceSession, LinkProbed, PublishDone, ReceivedMessage
from fleetfed.shared.clock import Milliseconds


class MemorySession(DeviceSession):
    """Keeps what the device publishes, and delivers what the script gives it. It never opens a socket.

    Attributes:
        retained: The payload that a subscription gets, by topic.
        published: The topic and the payload of each of the device's messages.
    """

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.retained: dict[str, bytes] = {}
        self.published: queue.SimpleQueue[tuple[str, bytes]] = queue.SimpleQueue()
        # This must precede everything that the script delivers.
        self._events.put(ConnectionOpened())

    def deliver(self, topic: str, payload: bytes) -> None:
        """Give the device a message."""
        self._events.put(ReceivedMessage(topic, payload, retained=False))

    def start(self) -> None:
        """Do nothing, because the session is connected from the beginning."""

    def publish(self, topic: str, payload: bytes, *, qos: int = 1, retain: bool = False) -> int:
        """Add a message to `published`, and acknowledge it."""
        token = next(self._tokens)
        self.published.put((topic, payload))
        self._events.put(PublishDone(token))
        return token

    def subscribe(self, *filters: str) -> None:
        """Deliver the `retained` messages of exactly these topics."""
        for topic in filters:
            if topic in self.retained:
                self._events.put(ReceivedMessage(topic, self.retained[topic], retained=True))

    def unsubscribe(self, *filters: str) -> None:
        """Do nothing, because no subscription is kept."""

    def probe(self, sent: Milliseconds) -> None:
        """Answer at once."""
        self._events.put(LinkProbed(sent))

    def ack(self) -> None:
        """Do nothing, because no message waits for the one before it."""
