"""Queue a session's received messages, and stop reading while too many are waiting. `session` states the rules."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from fleetfed.shared.mqtt.config import ConnectionConfig
from fleetfed.shared.mqtt.connection import BrokerConnection
from fleetfed.shared.mqtt.message import Message
from fleetfed.shared.mqtt.statistics import SessionStatistics

_STUCK_HANDLER_SECONDS: Final = 0.5
"""After this long without a handled message, the handler may be waiting for an acknowledgment that is not being read.
"""


class Inbox:
    """The messages of the current connection that are not handled yet.

    Args:
        config: provides the queue's limits.
        counts: the session's counters. The inbox updates the counters for received messages and for the queue.
    """

    def __init__(self, config: ConnectionConfig, counts: SessionStatistics) -> None:
        self._config = config
        self._counts = counts
        self._queue: asyncio.Queue[Message | None] = asyncio.Queue()
        self._connection: BrokerConnection | None = None
        self._paused = False
        self._pending_calls = 0
        self._stuck = False
        self._stuck_timer: asyncio.TimerHandle | None = None

    def clear(self) -> None:
        """Start an empty queue for a new connection."""
        self._queue = asyncio.Queue()
        self._counts.queue_messages = 0
        self._counts.queue_bytes = 0

    def connected(self, connection: BrokerConnection) -> None:
        """Set the connection that is paused when the queue is full."""
        self._connection = connection

    def lost(self) -> None:
        """Mark the end of the connection's messages."""
        self._connection = None
        self._paused = False
        self._queue.put_nowait(None)

    def put(self, message: Message) -> None:
        """Queue a message. A QoS 0 message is dropped and counted if the queue is full."""
        counts = self._counts
        if self._is_full() and not message.packet_id:
            counts.dropped_qos0 += 1
            return
        counts.queue_messages += 1
        counts.queue_bytes += len(message.payload)
        counts.queue_messages_high = max(counts.queue_messages_high, counts.queue_messages)
        counts.queue_bytes_high = max(counts.queue_bytes_high, counts.queue_bytes)
        self._queue.put_nowait(message)
        self._apply_backpressure()

    async def get(self) -> Message | None:
        """Return the next message, which counts as queued until `done`; None after the connection's last one."""
        return await self._queue.get()

    def done(self, message: Message) -> None:
        """Remove a handled message from the queue's counts."""
        self._counts.queue_messages -= 1
        self._counts.queue_bytes -= len(message.payload)
        self._counts.received += 1
        self._apply_backpressure()

    @contextmanager
    def awaiting_acknowledgment(self) -> Iterator[None]:
        """Mark a call that waits for the broker, so that reading resumes if the handler is stuck in that call."""
        self._pending_calls += 1
        self._apply_backpressure()
        try:
            yield
        finally:
            self._pending_calls -= 1
            self._apply_backpressure()

    def _is_full(self) -> bool:
        counts = self._counts
        limits = self._config
        return counts.queue_messages >= limits.queue_messages or counts.queue_bytes >= limits.queue_bytes

    def _is_half_empty(self) -> bool:
        counts = self._counts
        limits = self._config
        return 2 * counts.queue_messages <= limits.queue_messages and 2 * counts.queue_bytes <= limits.queue_bytes

    def _apply_backpressure(self) -> None:
        """Stop reading when the queue is full, and read again when half of it is handled or the handler is stuck."""
        if self._connection is None:
            return
        has_room = self._is_half_empty()
        if has_room:
            self._stuck = False
        must_read = self._stuck and self._pending_calls
        if not self._paused and self._is_full() and not must_read:
            self._paused = True
            self._counts.pauses += 1
            self._connection.pause_reading()
        elif self._paused and (has_room or must_read):
            self._paused = False
            self._connection.resume_reading()
        if self._paused and self._pending_calls and self._stuck_timer is None:
            self._stuck_timer = asyncio.get_running_loop().call_later(
                _STUCK_HANDLER_SECONDS, self._check_stuck, self._counts.received
            )

    def _check_stuck(self, received: int) -> None:
        self._stuck_timer = None
        self._stuck = self._counts.received == received
        self._apply_backpressure()
