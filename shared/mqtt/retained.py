"""Keep a client's retained messages published across lost connections and restarts.

Rules:

- `RetainedMessages.put` sets a topic's retained message, with or without a connection. While connected, every message
  that the broker is not known to hold is published, in the order of the calls.
- An acknowledged message counts as held until the connection is lost. Retained messages are not part of an MQTT
  session, so a kept session proves nothing about them. A broker can restart from an old save, and a connection that
  broke before its CONNACK leaves a session at a broker that has lost everything.
- Chunks are too large for that, and members ask for those that they miss. They are published again only if the broker
  has not kept the session, or if the connection breaks within `BROKER_SAVE_SECONDS` of the acknowledgment.
- A new process does not know what the broker holds, and publishes everything once.
- A message that the broker rejects is retried every `REJECTED_RETRY_SECONDS`, since the access list may change. A
  message that exceeds a quota is retried within seconds.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Protocol

from fleetfed.shared.errors import StorageError
from fleetfed.shared.mqtt.errors import QUOTA_CODES, PublishRejectedError, SessionLostError
from fleetfed.shared.mqtt.quota import retry_pause
from fleetfed.shared.wire.topics import is_chunk

_log = logging.getLogger(__name__)

BROKER_SAVE_SECONDS: Final = 10.0
"""A broker that is killed is likely to lose a chunk that it acknowledged within this time."""
REJECTED_RETRY_SECONDS: Final = 60.0
_MAX_MESSAGES_IN_FLIGHT: Final = 8
"""A higher limit would keep more model chunks in memory, and delay the messages that are not retained."""

Payload = bytes | Callable[[], bytes]
"""A retained message, or a function that reads it when it is sent; empty bytes clear the topic."""


class PublishFunction(Protocol):
    """Publishes one message and returns when the broker has acknowledged it."""

    async def __call__(self, topic: str, payload: bytes, /, *, retain: bool) -> None: ...  # noqa: D102


@dataclass(slots=True, eq=False)
class _Message:
    """The message that a topic should retain.

    Attributes:
        payload: see `Payload`.
        later: whether to publish the message after all others.
        done: called when the broker has acknowledged it for the first time.
        acknowledged_at: when the broker acknowledged it, or None if the broker is not known to hold it.
        retry: the timer for the next attempt after a rejection.
        rejections: attempts in a row that were rejected for a quota.
        due: the earliest time to publish, which keeps ``spacing`` after the topic's previous message.
    """

    payload: Payload
    later: bool
    done: Callable[[], None] | None
    acknowledged_at: float | None = None
    retry: asyncio.TimerHandle | None = None
    rejections: int = 0
    due: float = 0.0


class RetainedMessages:
    """Keeps topics retained at the broker.

    Args:
        publish: publishes on the current connection.
        clock: returns monotonic time in seconds.
        spacing: minimum seconds between two messages on one topic. A message that waits is replaced by a newer one.
    """

    def __init__(
        self, publish: PublishFunction, *, clock: Callable[[], float] = time.monotonic, spacing: float = 0.0
    ) -> None:
        self._spacing = spacing
        self._publish = publish
        self._clock = clock
        # Ordered by the calls to `put`.
        self._messages: dict[str, _Message] = {}
        self._queue: dict[str, None] = {}
        self._low_priority_queue: dict[str, None] = {}
        self._cleared: deque[tuple[str, _Message]] = deque()
        self._rejected_topics: set[str] = set()
        self._online = self._closed = False
        self._in_flight = 0
        self._changed = asyncio.Event()

    def put(self, topic: str, payload: Payload, *, later: bool = False, done: Callable[[], None] | None = None) -> None:
        """Have the broker retain a message. It is published even if it is the same as before.

        Args:
            topic: the topic to publish on.
            payload: the message.
            later: whether to publish it after all others, such as data that only a new member needs.
            done: called when the broker has acknowledged it, unless it was replaced meanwhile.
        """
        old = self._messages.get(topic)
        self._forget(topic)
        self._messages[topic] = _Message(payload, later, done, due=old.due if old else 0.0)
        (self._low_priority_queue if later else self._queue)[topic] = None
        self._changed.set()

    def assume_all_lost(self) -> None:
        """Record that the broker did not keep the client's session, so that it has probably lost the chunks too."""
        for message in self._messages.values():
            message.acknowledged_at = None

    def connected(self, *, will: str | None = None) -> None:
        """Handle a new connection: publish everything that the broker is not known to hold.

        Args:
            will: the topic of the client's presence. It never waits for large messages, because reading waits for it.
        """
        if self._closed:
            return
        self._queue.clear()
        self._low_priority_queue.clear()
        for topic, message in self._messages.items():
            if message.acknowledged_at is None:
                # After a loss, the few small messages go before the many large ones, whose payloads are functions.
                is_low_priority = topic != will and (message.later or callable(message.payload))
                (self._low_priority_queue if is_low_priority else self._queue)[topic] = None
        self._online = True
        self._changed.set()

    def lost(self, *, will: str | None = None) -> None:
        """Handle a lost connection.

        Args:
            will: a topic on which the broker may have published the client's will. The caller must `put` the current
                state there after the next connect.
        """
        self._online = False
        now = self._clock()
        for topic, message in self._messages.items():
            is_recent = message.acknowledged_at is not None and now - message.acknowledged_at <= BROKER_SAVE_SECONDS
            if is_recent or not is_chunk(topic):
                message.acknowledged_at = None
        if will is not None:
            self._forget(will)

    @property
    def is_publishing(self) -> bool:
        """Whether the broker has yet to acknowledge or reject a message."""
        return bool(self._queue or self._low_priority_queue or self._in_flight)

    async def wait_published(self) -> None:
        """Return when the broker holds everything, or has rejected it."""
        while self.is_publishing:
            self._changed.clear()
            await self._changed.wait()

    def close(self) -> None:
        """Stop publishing."""
        self._closed = True
        self._online = False

    async def run(self) -> None:
        """Publish until cancelled."""
        free_slots = asyncio.Semaphore(_MAX_MESSAGES_IN_FLIGHT)

        def on_publish_done(_: asyncio.Task[None]) -> None:
            self._in_flight -= 1
            free_slots.release()
            self._changed.set()

        try:
            async with asyncio.TaskGroup() as group:
                while True:
                    await free_slots.acquire()
                    topic = await self._next_topic()
                    self._in_flight += 1
                    group.create_task(self._publish_message(topic, self._messages[topic])).add_done_callback(
                        on_publish_done
                    )
        finally:
            for message in self._messages.values():
                if message.retry is not None:
                    message.retry.cancel()

    async def _next_topic(self) -> str:
        """Wait for a connection and for a queued topic that is due, then dequeue and return that topic."""
        while True:
            queue = self._queue or self._low_priority_queue
            wait = None
            if self._online and queue:
                topic = next(iter(queue))
                message = self._messages[topic]
                if (wait := message.due - self._clock()) <= 0 or not self._spacing:
                    message.due = self._clock() + self._spacing
                    del queue[topic]
                    return topic
            self._changed.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(wait):
                    await self._changed.wait()

    async def _publish_message(self, topic: str, message: _Message) -> None:
        try:
            payload = message.payload if isinstance(message.payload, bytes) else message.payload()
        except StorageError as error:
            _log.warning("%s was not published, because its file is missing: %s", topic, error)
            self._drop(topic, message)
            return
        try:
            await self._publish(topic, payload, retain=True)
        except SessionLostError:
            # The next connection first publishes what the broker does not hold.
            return
        except PublishRejectedError as error:
            if self._messages.get(topic) is message:
                self._on_rejected(topic, message, error)
            return
        if self._messages.get(topic) is message:
            self._on_acknowledged(topic, message, empty=not payload)

    def _on_rejected(self, topic: str, message: _Message, error: PublishRejectedError) -> None:
        wait = REJECTED_RETRY_SECONDS
        if error.code in QUOTA_CODES:
            # The session has already logged the quota.
            message.rejections += 1
            wait = retry_pause(error.code, message.rejections)
        elif topic not in self._rejected_topics:
            # Log only once per topic: a connection may end with the rejection, and the next one begins with the same
            # message.
            self._rejected_topics.add(topic)
            _log.error("%s; is this member in the broker's access list? Trying again every minute", error)
        if message.retry is not None:
            message.retry.cancel()
        message.retry = asyncio.get_running_loop().call_later(wait, self._requeue, topic, message)

    def _requeue(self, topic: str, message: _Message) -> None:
        if self._messages.get(topic) is message and message.acknowledged_at is None:
            self._queue[topic] = None
            self._changed.set()

    def _on_acknowledged(self, topic: str, message: _Message, *, empty: bool) -> None:
        message.acknowledged_at = self._clock()
        message.rejections = 0
        if message.retry is not None:
            message.retry.cancel()
            message.retry = None
        if topic in self._rejected_topics:
            self._rejected_topics.discard(topic)
            _log.info("the broker now accepts %s", topic)
        if empty and is_chunk(topic):
            self._cleared.append((topic, message))
        # A cleared chunk needs no more tracking once the broker has had time to persist the empty message.
        while (
            self._cleared and (self._cleared[0][1].acknowledged_at or 0) < message.acknowledged_at - BROKER_SAVE_SECONDS
        ):
            self._drop(*self._cleared.popleft())
        # Call `done` only once, although the message is published again after a connection is lost.
        callback = message.done
        message.done = None
        if callback is not None:
            callback()

    def _drop(self, topic: str, message: _Message) -> None:
        if self._messages.get(topic) is message:
            self._forget(topic)

    def _forget(self, topic: str) -> None:
        old = self._messages.pop(topic, None)
        self._queue.pop(topic, None)
        self._low_priority_queue.pop(topic, None)
        if old is not None and old.retry is not None:
            old.retry.cancel()
