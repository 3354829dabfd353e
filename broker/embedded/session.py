"""The subscriptions and undelivered messages of one client."""

from __future__ import annotations

import logging
from asyncio import WriteTransport
from collections import deque

from fleetfed.broker.config import BrokerLimits
from fleetfed.broker.embedded.packets import Connect, Message, encode_publish

_log = logging.getLogger(__name__)


class Session:
    """An MQTT session, which may outlive its connection.

    Attributes:
        client: The client's latest CONNECT packet.
        transport: The client's connection, or None while it is offline.
        subscriptions: The granted QoS of each topic filter.
    """

    def __init__(self, client: Connect, limits: BrokerLimits) -> None:
        self.client = client
        self.transport: WriteTransport | None = None
        self.subscriptions: dict[str, int] = {}
        self._limits = limits
        self._queue: deque[Message] = deque()
        self._in_flight: dict[bytes, Message] = {}
        self._last_id = 0

    def attach(self, client: Connect, transport: WriteTransport) -> None:
        """Continue on a new connection, starting with the messages that were not acknowledged."""
        self.client = client
        self.transport = transport
        for packet_id, message in list(self._in_flight.items()):
            self._send_message(message, packet_id, duplicate=True)
        self._send_queued()

    def send(self, packet: bytes) -> None:
        """Send a packet if the client is connected."""
        if self.transport is not None and not self.transport.is_closing():
            self.transport.write(packet)

    def deliver(self, message: Message) -> None:
        """Send a message. With QoS 1, keep it until the client acknowledges it."""
        if message.qos == 0:
            self._send_message(message, b"")
        elif len(self._queue) < self._limits.max_queued_messages:
            self._queue.append(message)
            self._send_queued()
        else:
            _log.warning("dropped a message on %s: the queue of %s is full", message.topic, self.client.client_id)

    def acknowledge(self, packet_id: bytes) -> None:
        """Forget a delivered message, and send the next one."""
        self._in_flight.pop(packet_id, None)
        self._send_queued()

    def _send_queued(self) -> None:
        window = min(self._limits.max_inflight, self.client.receive_maximum)
        while self.transport is not None and self._queue and len(self._in_flight) < window:
            self._last_id = self._last_id % 0xFFFF + 1
            packet_id = self._last_id.to_bytes(2)
            if packet_id not in self._in_flight:
                message = self._in_flight[packet_id] = self._queue.popleft()
                self._send_message(message, packet_id)

    def _send_message(self, message: Message, packet_id: bytes, *, duplicate: bool = False) -> None:
        packet = encode_publish(message, packet_id, duplicate=duplicate, version5=self.client.version5)
        if len(packet) <= self.client.max_packet:
            self.send(packet)
        else:
            # A message that is too large for its receiver counts as delivered (MQTT 5 §3.1.2.11.4).
            self._in_flight.pop(packet_id, None)
