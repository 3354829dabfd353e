"""Share one MQTT session between the tasks of a process, translating topics with `fleetfed.shared.wire.tasks`.

Rules, in addition to those of `fleetfed.shared.mqtt.session`:

- With several tasks, each has its own queue, so a slow handler delays the others only once its queue is full. A message
  is then acknowledged when it is queued.
- A member's message for a task that this process does not run goes to the first task, which rejects it.
- A broadcast for such a task makes the process unsubscribe from its topic. The subscription is left over from when the
  process ran the task.
- The connection closes gracefully after the last task's goodbye.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import Final

from fleetfed.shared.errors import RemoteProtocolError
from fleetfed.shared.mqtt.config import ConnectionConfig
from fleetfed.shared.mqtt.errors import SessionLostError, SubscribeRejectedError
from fleetfed.shared.mqtt.message import WillMessage
from fleetfed.shared.mqtt.retained import Payload
from fleetfed.shared.mqtt.session import OnConnect, OnDisconnect, OnMessage, Session
from fleetfed.shared.wire import tasks

_log = logging.getLogger(__name__)

_MAX_QUEUED_EVENTS_PER_TASK: Final = 256


class TaskSession:
    """One task's use of a `Session`, with the same methods. Create every task's `TaskSession` before running any.

    Args:
        config, subscriptions, on_connect, on_message, on_disconnect, on_trouble, will, state: as for `Session`. The
            connection has the ``config`` and ``state`` of the first task.
        task: the task's name; empty for the default task.
        connection: the connection that this task shares with others; None for a separate one.

    Attributes:
        filters: the task's subscriptions, as the broker knows them.
        route, publish_verbatim: `Session.route` and `Session.publish`, for clients that do not translate topics.
        has_left: whether the task has said goodbye. It gets no more events if others share the connection.

    Raises:
        ConfigError: as `Session`.
    """

    def __init__(
        self,
        config: ConnectionConfig,
        *,
        task: str = "",
        connection: SharedConnection | None = None,
        subscriptions: Sequence[str],
        on_connect: OnConnect,
        on_message: OnMessage,
        on_disconnect: OnDisconnect,
        on_trouble: Callable[[], None] = lambda: None,
        will: WillMessage | None = None,
        state: Path | None = None,
    ) -> None:
        self.task = task
        self.will = will
        self.has_left = False
        self.on_connect = on_connect
        self.on_message = on_message
        self.on_disconnect = on_disconnect
        self.on_trouble = on_trouble
        filters = self._wire_filters(subscriptions)
        self.filters = set(filters)
        self._events: asyncio.Queue[Callable[[], Awaitable[None]]] = asyncio.Queue(_MAX_QUEUED_EVENTS_PER_TASK)
        self.connection = connection or SharedConnection()
        self._session = session = self.connection.join(self, config, state)
        session.add_subscriptions(filters)
        self.meter = session.meter
        self.trouble = session.trouble
        self.quota = session.quota
        self.certificates = session.certificates
        self.statistics = session.statistics
        self.wait_connected = session.wait_connected
        self.route = session.route
        self.publish_verbatim = session.publish

    @property
    def config(self) -> ConnectionConfig:
        """The settings of the current connection."""
        return self._session.config

    @property
    def connected(self) -> bool:
        """Whether there is a connection to publish on."""
        return self._session.connected

    @property
    def is_publishing(self) -> bool:
        """Whether retained messages of any task are on their way to the broker."""
        return self._session.is_publishing

    async def run(self) -> None:
        """Handle this task's events until cancelled. The first task also keeps the connection."""
        if len(self.connection.tasks) == 1:
            await self._session.run()
            return
        async with asyncio.TaskGroup() as group:
            if self is self.connection.first:
                group.create_task(self._session.run())
            while True:
                handle = await self._events.get()
                # The error can be ignored: the task's `on_disconnect` event follows in the queue.
                with contextlib.suppress(SessionLostError):
                    await handle()

    async def deliver(self, handle: Callable[[], Awaitable[None]]) -> None:
        """Call one of this task's handlers after the earlier ones."""
        if len(self.connection.tasks) == 1:
            await handle()
        elif not self.has_left:
            await self._events.put(handle)

    async def publish(self, topic: str, payload: bytes, *, qos: int = 1, retain: bool = False) -> None:
        """Publish as `Session.publish` does."""
        if tasks.is_bundled(topic):
            payload = self.connection.bundle(self.task, topic, payload)()
        else:
            topic, payload = tasks.to_wire(self.task, topic, payload)
        await self._session.publish(topic, payload, qos=qos, retain=retain)

    def retain(
        self, topic: str, payload: Payload, *, later: bool = False, done: Callable[[], None] | None = None
    ) -> None:
        """Retain a message as `Session.retain` does. Only the default task can retain on a fleet-wide topic."""
        if self.task and tasks.is_fleet_wide(topic):
            return
        if tasks.is_bundled(topic) and self.connection.tasks.keys() != {""}:
            payload = self.connection.bundle(self.task, topic, payload)
        self._session.retain(tasks.wire_topic(self.task, topic), payload, later=later, done=done)

    async def say_goodbye(self, payload: bytes, *, timeout: float = 1.0) -> None:
        """Replace this task's will as `Session.say_goodbye` does."""
        connection = self.connection
        will = self.will
        self.has_left = True
        if will is not None and tasks.is_bundled(will.topic):
            connection.goodbye = connection.bundle(self.task, will.topic, payload)()
        elif not self.task:
            connection.goodbye = payload
        if all(task.has_left for task in connection.tasks.values()):
            await self._session.say_goodbye(connection.goodbye, timeout=timeout)
        elif will is not None and tasks.is_bundled(will.topic):
            self.retain(will.topic, payload)

    async def subscribe(self, filters: Sequence[str]) -> None:
        """Add subscriptions as `Session.subscribe` does."""
        self.filters.update(names := self._wire_filters(filters))
        await self._session.subscribe(names)

    async def refetch(self, topics: Sequence[str]) -> None:
        """Have the broker send the retained messages of subscribed topics again. A failure is only logged."""
        try:
            await self.subscribe(topics)
        except (SessionLostError, SubscribeRejectedError) as error:
            _log.warning("could not subscribe to %s again: %s", ", ".join(topics), error)

    async def unsubscribe(self, filters: Sequence[str]) -> None:
        """End subscriptions as `Session.unsubscribe` does, except those that another task has too."""
        self.filters.difference_update(names := self._wire_filters(filters))
        others = self.connection.tasks.values()
        await self._session.unsubscribe([name for name in names if all(name not in task.filters for task in others)])

    def _wire_filters(self, filters: Sequence[str]) -> list[str]:
        return [tasks.wire_topic(self.task, topic_filter) for topic_filter in filters]


class SharedConnection:
    """The MQTT connection of all tasks of a process. It routes events to them, and bundles their retained messages.

    Attributes:
        tasks: the tasks that have joined, by name.
        goodbye: the message that replaces the will after the last task has left.
    """

    _session: Session

    def __init__(self) -> None:
        self.tasks: dict[str, TaskSession] = {}
        self.goodbye = b""
        self._sent: dict[str, dict[str, Payload]] = {}
        # Hashes of the last parts on each member's bundled topics.
        self._received: dict[str, dict[str, int]] = {}

    def join(self, task: TaskSession, config: ConnectionConfig, state: Path | None) -> Session:
        """Add a task, and return the session, which the first call creates.

        Raises:
            ConfigError: as `Session`.
        """
        if not self.tasks:
            will = task.will
            self._session = Session(
                config,
                on_connect=self._on_connect,
                on_message=self._on_message,
                on_disconnect=self._on_disconnect,
                on_trouble=self._on_trouble,
                will=replace(will, payload=self._build_will) if will and tasks.is_bundled(will.topic) else will,
                state=state,
            )
        self.tasks[task.task] = task
        return self._session

    @property
    def first(self) -> TaskSession:
        """The task that joined first."""
        return next(iter(self.tasks.values()))

    def bundle(self, task: str, topic: str, payload: Payload) -> Callable[[], bytes]:
        """Set a task's part of a topic, and return a function that builds the whole message."""
        parts = self._sent.setdefault(topic, {})
        # Build each part only once. Receivers detect a new part by a change in its bytes.
        parts[task] = cache(payload) if callable(payload) else payload
        return lambda: tasks.bundle({name: _read(parts.get(name)) for name in self.tasks})

    def _build_will(self) -> bytes:
        """Return the will of a new connection. Each running task announces itself again on that connection."""
        wills = {name: task.will for name, task in self.tasks.items() if task.will and not task.has_left}
        parts: dict[str, Payload] = {}
        for name, will in wills.items():
            parts = self._sent.setdefault(will.topic, {})
            parts.pop(name, None)
        departed_parts = {name: _read(part) for name, part in parts.items()}
        return tasks.bundle(departed_parts | {name: will.next_payload() for name, will in wills.items()})

    def _on_trouble(self) -> None:
        for task in self.tasks.values():
            task.on_trouble()

    async def _on_connect(self) -> None:
        for task in self.tasks.values():
            await task.deliver(task.on_connect)

    async def _on_disconnect(self, reason: str) -> None:
        for task in self.tasks.values():
            await task.deliver(partial(task.on_disconnect, reason))

    async def _on_message(self, topic: str, payload: bytes, retained: bool) -> None:
        if tasks.is_broadcast(topic) and tasks.from_wire(topic, b"")[0] not in self.tasks:
            await self._session.unsubscribe([topic])
            return
        for task, task_topic, task_payload in self._route(topic, payload, retained):
            await task.deliver(partial(task.on_message, task_topic, task_payload, retained))

    def _route(self, topic: str, payload: bytes, retained: bool) -> list[tuple[TaskSession, str, bytes]]:
        if tasks.is_fleet_wide(topic):
            # A site's node gets its members' topics through a wildcard, so no filter equals the topic. All tasks then
            # receive the message.
            readers = [reader for reader in self.tasks.values() if topic in reader.filters] or self.tasks.values()
            return [(reader, topic, payload) for reader in readers]
        if not tasks.is_bundled(topic):
            task, task_topic, task_payload = tasks.from_wire(topic, payload)
            return [
                (self.tasks[task], task_topic, task_payload) if task in self.tasks else (self.first, topic, payload)
            ]
        try:
            parts = self._new_parts(topic, tasks.unbundle(payload), retained)
        except RemoteProtocolError:
            return [(self.first, topic, payload)]
        return [(self.tasks[name], topic, part) for name, part in parts.items()]

    def _new_parts(self, topic: str, parts: tasks.Parts, retained: bool) -> dict[str, bytes]:
        """Return the parts that changed. A task that the member has left gets an empty part, like a cleared topic."""
        before = self._received.pop(topic, {})
        new = dict.fromkeys(before.keys() - parts.keys(), b"")
        served_parts = {name: part for name, part in parts.items() if name in self.tasks}
        if parts.keys() == {""}:
            return new | {name: part or b"" for name, part in served_parts.items()}
        self._received[topic] = {
            name: hash(part) if part else before.get(name, 0) for name, part in served_parts.items()
        }
        if "" in self.tasks and "" not in parts and (retained or not before):
            new[""] = b""
        return new | {
            name: part
            for name, part in served_parts.items()
            if part is not None and (retained or hash(part) != before.get(name))
        }


def _read(payload: Payload | None) -> bytes | None:
    return payload() if callable(payload) else payload
