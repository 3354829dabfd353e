"""The device's MQTT session, which runs in a separate thread from the device's loop.

Rules:

- Everything that happens arrives as an event in the caller's queue, in order.
- The broker hands over one message at a time: the next one comes after `DeviceSession.ack` of the last, which also
  confirms it to the broker.
- After `ConnectionLost`, no `PublishDone` follows for pending tokens. A message published before the next
  `ConnectionOpened` is lost as well. Keep important messages and publish them again after `ConnectionOpened`; receivers
  deduplicate.

Example::

    events: queue.Queue[Event] = queue.Queue()
    session = DeviceSession(config, will=will, subscriptions=filters, events=events)
    session.start()
    while True:
        match events.get():
            case ConnectionOpened(): token = session.publish(topic, b"...")
            case ReceivedMessage() as message: handle(message); session.ack()
            case PublishDone(token, rejected_code): ...
            case ConnectionLost(): ...
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import queue
import threading
from collections.abc import Coroutine, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any

from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.mqtt.config import ConnectionConfig
from fleetfed.shared.mqtt.errors import QUOTA_CODES, PublishRejectedError, SessionLostError, SubscribeRejectedError
from fleetfed.shared.mqtt.message import WillMessage, check_topic
from fleetfed.shared.mqtt.probe import probe
from fleetfed.shared.mqtt.task_session import SharedConnection, TaskSession
from fleetfed.shared.system.logs import make_thread

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class ConnectionOpened:
    """The broker accepted the connection and its subscriptions."""


@dataclass(frozen=True, slots=True)
class ConnectionLost:
    """The connection is lost, and with it every message that was not acknowledged."""

    reason: str


@dataclass(frozen=True, slots=True)
class ConnectFailed:
    """The cause in `DeviceSession.trouble` has changed."""


@dataclass(frozen=True, slots=True)
class PublishDone:
    """The broker acknowledged the message of ``token``, or rejected it with a reason code of 0x80 or above."""

    token: int
    rejected_code: int | None = None


@dataclass(frozen=True, slots=True)
class LinkProbed:
    """All data that was in transit at the `DeviceSession.probe` call with this ``sent`` time has arrived."""

    sent: Milliseconds


@dataclass(frozen=True, slots=True)
class ReceivedMessage:
    """A message from the broker; call `DeviceSession.ack` once it is handled.

    Attributes:
        retained: whether the broker delivered its retained copy instead of a live message.
    """

    topic: str
    payload: bytes
    retained: bool


Event = ConnectionOpened | ConnectionLost | ConnectFailed | ReceivedMessage | PublishDone | LinkProbed


class SessionThread:
    """The thread and the connection of all tasks' sessions. It runs from the first `start` to the last `leave`."""

    def __init__(self, name: str) -> None:
        self.connection = SharedConnection()
        self.loop: asyncio.AbstractEventLoop
        self._runner = asyncio.Runner()
        self._thread = make_thread(self._run, name=name)
        self._stop = asyncio.Event()
        self._lock = threading.Lock()
        self._departed_tasks = 0

    @property
    def is_alive(self) -> bool:
        """Whether the thread runs."""
        return self._thread.is_alive()

    def start(self) -> None:
        """Start the thread, unless another task has done so."""
        with self._lock:
            if self._thread.ident is None:
                self.loop = self._runner.get_loop()
                self._thread.start()

    def leave(self) -> None:
        """End one task's use of the thread."""
        with self._lock:
            self._departed_tasks += 1
            if self._departed_tasks == len(self.connection.tasks) and self.is_alive:
                self.loop.call_soon_threadsafe(self._stop.set)
                self._thread.join()

    def _run(self) -> None:
        with self._runner:
            self._runner.run(self._serve())

    async def _serve(self) -> None:
        async with asyncio.TaskGroup() as group:
            running = [group.create_task(session.run()) for session in self.connection.tasks.values()]
            await self._stop.wait()
            for task in running:
                task.cancel()


class DeviceSession:
    """A broker connection that reconnects automatically. Any thread may call its methods.

    Args:
        config: the broker's address, the client's id and its credentials.
        events: an unbounded queue that receives all events.
        will: the message that the broker publishes if the connection is lost. `close` uses the same topic.
        subscriptions: filters, subscribed at QoS 1 on every connect.
        task: the task's name; empty for the default task.
        thread: the thread that this task shares with others; None to create a new thread.

    Raises:
        ConfigError: the TLS files cannot be loaded.
    """

    def __init__(
        self,
        config: ConnectionConfig,
        *,
        events: queue.Queue[Any],
        will: WillMessage | None = None,
        subscriptions: Sequence[str] = (),
        task: str = "",
        thread: SessionThread | None = None,
    ) -> None:
        self._events = events
        self._thread = thread or SessionThread(f"mqtt-{config.client_id}")
        self._session = TaskSession(
            config,
            task=task,
            connection=self._thread.connection,
            subscriptions=subscriptions,
            on_connect=self._on_connect,
            on_message=self._on_message,
            on_disconnect=self._on_disconnect,
            on_trouble=lambda: self._events.put(ConnectFailed()),
            will=will,
        )
        self.meter = self._session.meter
        self.trouble = self._session.trouble
        self.quota = self._session.quota
        self.certificates = self._session.certificates
        self.statistics = self._session.statistics
        self._handled = asyncio.Event()
        self._tokens = itertools.count(1)

    def start(self) -> None:
        """Start the session's thread, which connects. Call this once, and before all other methods."""
        self._thread.start()

    def publish(self, topic: str, payload: bytes, *, qos: int = 1, retain: bool = False) -> int:
        """Publish a message and return its token. A `PublishDone` with that token, or a `ConnectionLost`, follows.

        Raises:
            LocalProtocolError: the topic is not valid for publishing.
        """
        check_topic(topic)
        token = next(self._tokens)
        self._submit(self._publish(token, topic, payload, qos=qos, retain=retain))
        return token

    def subscribe(self, *filters: str) -> None:
        """Subscribe to more filters, now and after every reconnect."""
        self._submit(self._subscribe(filters))

    def unsubscribe(self, *filters: str) -> None:
        """Unsubscribe from filters permanently."""
        self._submit(self._unsubscribe(filters))

    def probe(self, sent: Milliseconds) -> None:
        """Probe the link (`fleetfed.shared.mqtt.probe`); a `LinkProbed` or a `ConnectionLost` follows."""
        self._submit(self._probe(sent))

    def ack(self) -> None:
        """Acknowledge the last `ReceivedMessage`, which was handled."""
        self._thread.loop.call_soon_threadsafe(self._handled.set)

    def close(self, last_message: bytes | None = None, *, timeout: float = 5.0) -> None:
        """Publish the last message on the will's topic. The last task also disconnects and ends the thread.

        Args:
            last_message: the payload to publish. Pass None after an error, so that the broker publishes the will.
            timeout: seconds to wait for the acknowledgment of the last message. Without one, the will is published.
        """
        if self._thread.is_alive and last_message is not None:
            with contextlib.suppress(TimeoutError, SessionLostError, PublishRejectedError):
                self._submit(self._session.say_goodbye(last_message)).result(timeout)
        self._thread.leave()

    def _submit(self, call: Coroutine[Any, Any, None]) -> Future[None]:
        return asyncio.run_coroutine_threadsafe(call, self._thread.loop)

    # --- The session's thread ---

    async def _publish(self, token: int, topic: str, payload: bytes, *, qos: int, retain: bool) -> None:
        rejected_code = None
        try:
            await self._session.publish(topic, payload, qos=qos, retain=retain)
        except SessionLostError:
            return
        except PublishRejectedError as error:
            _log.warning("%s: %s", self._session.config.client_id, error)
            rejected_code = error.code
        self._events.put(PublishDone(token, rejected_code))

    async def _subscribe(self, filters: Sequence[str]) -> None:
        try:
            await self._session.subscribe(filters)
        except SessionLostError:
            return
        except SubscribeRejectedError as error:
            hint = "" if error.code in QUOTA_CODES else "; check the broker's access list for this device"
            _log.error("%s: %s%s", self._session.config.client_id, error, hint)

    async def _unsubscribe(self, filters: Sequence[str]) -> None:
        with contextlib.suppress(SessionLostError):
            await self._session.unsubscribe(filters)

    async def _probe(self, sent: Milliseconds) -> None:
        with contextlib.suppress(SessionLostError):
            await probe(self._session)
            self._events.put(LinkProbed(sent))

    async def _on_connect(self) -> None:
        self._events.put(ConnectionOpened())

    async def _on_message(self, topic: str, payload: bytes, retained: bool) -> None:
        self._handled.clear()
        self._events.put(ReceivedMessage(topic, payload, retained))
        await self._handled.wait()

    async def _on_disconnect(self, reason: str) -> None:
        self._events.put(ConnectionLost(reason))
