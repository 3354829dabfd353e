"""Keep a client's retained messages published across lost connections and restarts.

Rules:

- `RetainedMessages.put` sets a topic's retained message, with or without a connection. While connected, every message
  that the broker is not known to hold is published, in the order of the calls.
- An acknowledged message counts as held until the broker may have lost it: a connection begins without the session that
  the broker had kept, or the connection breaks within `UNSAVED` seconds after the acknowledgment. MQTT 5 section 4.3.2
  makes the broker a message's owner with its PUBACK, but Mosquitto writes to its disk only periodically. After a kill,
  it restarts with its state and sessions from some seconds earlier.
- A new process does not know what the broker holds, and publishes everything once.
- A message that the broker rejects is retried every `REJECTED_WAIT` seconds, since its access list may change. One that
  exceeds a quota is retried within seconds.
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

_log = logging.getLogger(__name__)

UNSAVED: Final = 10.0
"""Seconds until a broker has written what it confirmed: its interval, and a slow disk's time on top."""
REJECTED_WAIT: Final = 60.0
"""Seconds until a rejected message is tried again."""
_IN_FLIGHT: Final = 8
"""Messages published at a time: more would hold chunks of models in memory, and messages that nobody retains back."""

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
        later: whether to publish it after all others.
        done: called when the broker has acknowledged it for the first time.
        held: when the broker acknowledged it, or None if the broker is not known to hold it.
        retry: the time of the next attempt, after a rejection.
        rejections: attempts in a row that were rejected for a quota.
        due: earliest time to publish it, after the topic's last message.
    """

    payload: Payload
    later: bool
    done: Callable[[], None] | None
    held: float | None = None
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
        # In the order in which they were put.
        self._messages: dict[str, _Message] = {}
        self._first: dict[str, None] = {}
        self._later: dict[str, None] = {}
        self._cleared: deque[tuple[str, _Message]] = deque()
        self._rejections: set[str] = set()
        self._online = self._closed = False
        self._flying = 0
        self._changed = asyncio.Event()

    def put(self, topic: str, payload: Payload, *, later: bool = False, done: Callable[[], None] | None = None) -> None:
        """Have the broker retain a message, and publish it again if it is the same as before.

        Args:
            topic: the topic to publish on.
            payload: the message.
            later: whether to publish it after all others, such as data that only a new member needs.
            done: called when the broker has acknowledged it, unless it was replaced meanwhile.
        """
        old = self._messages.get(topic)
        self._forget(topic)
        self._messages[topic] = _Message(payload, later, done, due=old.due if old else 0.0)
        (self._later if later else self._first)[topic] = None
        self._changed.set()

    def doubt(self) -> None:
        """Record that the broker did not keep the client's session, and may have lost all retained messages."""
        for message in self._messages.values():
            message.held = None

    def connected(self) -> None:
        """Handle a new connection: publish everything that the broker is not known to hold."""
        if self._closed:
            return
        self._first.clear()
        self._later.clear()
        for topic, message in self._messages.items():
            if message.held is None:
                # After a loss, the few small messages take priority over the many large ones between them.
                last = message.later or callable(message.payload)
                (self._later if last else self._first)[topic] = None
        self._online = True
        self._changed.set()

    def lost(self, *, will: str | None = None) -> None:
        """Handle a lost connection.

        Args:
            will: a topic on which the broker may have published the client's will. Its owner must put the current state
                there after the next connect.
        """
        self._online = False
        now = self._clock()
        for message in self._messages.values():
            if message.held is not None and now - message.held <= UNSAVED:
                message.held = None
        if will is not None:
            self._forget(will)

    @property
    def is_publishing(self) -> bool:
        """Whether the broker has yet to acknowledge or reject a message."""
        return bool(self._first or self._later or self._flying)

    async def settled(self) -> None:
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
        room = asyncio.Semaphore(_IN_FLIGHT)

        def landed(_: asyncio.Task[None]) -> None:
            self._flying -= 1
            room.release()
            self._changed.set()

        try:
            async with asyncio.TaskGroup() as group:
                while True:
                    await room.acquire()
                    topic = await self._next()
                    self._flying += 1
                    group.create_task(self._say(topic, self._messages[topic])).add_done_callback(landed)
        finally:
            for message in self._messages.values():
                if message.retry is not None:
                    message.retry.cancel()

    async def _next(self) -> str:
        """Take the next topic whose message the broker lacks, as soon as there is one and a connection."""
        while True:
            queue = self._first or self._later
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

    async def _say(self, topic: str, message: _Message) -> None:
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
                self._rejected(topic, message, error)
            return
        if self._messages.get(topic) is message:
            self._confirmed(topic, message, empty=not payload)

    def _rejected(self, topic: str, message: _Message, error: PublishRejectedError) -> None:
        wait = REJECTED_WAIT
        if error.code in QUOTA_CODES:
            # The session has already logged the quota.
            message.rejections += 1
            wait = retry_pause(error.code, message.rejections)
        elif topic not in self._rejections:
            # Once per topic: a connection may end with the rejection, and the next one begins with the same message.
            self._rejections.add(topic)
            _log.error("%s; is this member in the broker's access list? Trying again every minute", error)
        if message.retry is not None:
            message.retry.cancel()
        message.retry = asyncio.get_running_loop().call_later(wait, self._again, topic, message)

    def _again(self, topic: str, message: _Message) -> None:
        if self._messages.get(topic) is message and message.held is None:
            self._first[topic] = None
            self._changed.set()

    def _confirmed(self, topic: str, message: _Message, *, empty: bool) -> None:
        message.held = self._clock()
        message.rejections = 0
        if message.retry is not None:
            message.retry.cancel()
            message.retry = None
        if topic in self._rejections:
            self._rejections.discard(topic)
            _log.info("the broker now accepts %s", topic)
        if empty:
            self._cleared.append((topic, message))
        # A cleared topic needs no more tracking once the broker cannot lose the clearing.
        while self._cleared and (self._cleared[0][1].held or 0) < message.held - UNSAVED:
            self._drop(*self._cleared.popleft())
        # Once: the same message is published again after a connection is lost.
        done = message.done
        message.done = None
        if done is not None:
            done()

    def _drop(self, topic: str, message: _Message) -> None:
        if self._messages.get(topic) is message:
            self._forget(topic)

    def _forget(self, topic: str) -> None:
        old = self._messages.pop(topic, None)
        self._first.pop(topic, None)
        self._later.pop(topic, None)
        if old is not None and old.retry is not None:
            old.retry.cancel()
