"""Keep one of an operator's processes connected to the broker.

The broker keeps no persistent session for the process, and messages are acknowledged on arrival. If a message is lost,
the waiting code repeats its request.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final

import aiomqtt
from paho.mqtt.reasoncodes import ReasonCode

from fleetfed.sdk.client.connection import Connection, in_daemon_thread
from fleetfed.sdk.client.locks import NoFreeSlotError
from fleetfed.shared.mqtt import network
from fleetfed.shared.mqtt.config import ConnectionConfig
from fleetfed.shared.mqtt.diagnosis import ConnectionFailureLog, diagnose, explain_rejection
from fleetfed.shared.mqtt.errors import SessionLostError, SubscribeRejectedError, check_granted
from fleetfed.shared.mqtt.quota import Pacer, reconnect_pause
from fleetfed.shared.mqtt.reconnect import Addresses, Backoff
from fleetfed.shared.wire import limits, tasks

_log = logging.getLogger(__name__)

_DIAGNOSIS_STEP_TIMEOUT_SECONDS: Final = 1.5
"""The timeout of each diagnosis step. It is short, because the caller has already waited for its own timeout."""


class OperatorSession:
    """An MQTT session that reconnects. Call `run` once. Topics are given without ``topic_prefix``.

    Args:
        config: the broker, and the operator's id as ``client_id``.
        subscriptions: topic filters, subscribed at every connect.
        on_message: awaited with topic, payload and whether it is a retained copy, for one message at a time.
        on_connect: called when the subscriptions are granted.
        task: the named task whose messages it sends and receives; empty for the default task.

    Raises:
        ConfigError: a TLS file or a password file is missing or invalid.
    """

    def __init__(
        self,
        config: ConnectionConfig,
        *,
        subscriptions: Sequence[str],
        on_message: Callable[[str, bytes, bool], Awaitable[None]],
        on_connect: Callable[[], None] = lambda: None,
        task: str = "",
    ) -> None:
        self._task = task
        network.check_files(config)
        self._addresses = Addresses(config)
        self._keepalive = config.keepalive
        self._filters = dict.fromkeys(subscriptions)
        self._on_message = on_message
        self._on_connect = on_connect
        self._backoff = Backoff(random.Random(), cap=config.reconnect_cap)  # noqa: S311
        self._trouble = ConnectionFailureLog()
        self._pacer = Pacer(config)
        self._rejection = ""
        self._connection: Connection | None = None
        self._online = asyncio.Event()
        self._inbox: asyncio.Queue[aiomqtt.Message] = asyncio.Queue(config.queue_messages)

    async def run(self) -> None:
        """Stay connected until cancelled.

        Raises:
            ExceptionGroup: wraps the exception that a handler raised.
        """
        async with asyncio.TaskGroup() as group:
            group.create_task(self._handle_messages())
            while True:
                if not await self._connect_once():
                    await asyncio.sleep(max(self._backoff.delay(), reconnect_pause(self._addresses.config)))

    @property
    def connected(self) -> bool:
        """Whether there is a connection with its subscriptions."""
        return self._online.is_set()

    async def wait_connected(self) -> None:
        """Return as soon as there is a connection with its subscriptions."""
        await self._online.wait()

    async def diagnose(self) -> str:
        """Return why there is no connection."""
        return self._rejection or await in_daemon_thread(
            partial(diagnose, self._addresses.config, timeout=_DIAGNOSIS_STEP_TIMEOUT_SECONDS)
        )

    async def publish(self, topic: str, payload: bytes) -> None:
        """Publish with QoS 1. The broker also acknowledges a message that its access list drops.

        Raises:
            SessionLostError: there is no connection, or it ended first.
            MessageTooLargeError: the profile does not allow it.
        """
        topic, payload = tasks.to_wire(self._task, topic, payload)
        connection = self._require_connection()
        name = self._addresses.config.to_broker(topic)
        try:
            async with self._pacer.publishing(topic, len(payload)):
                await connection.call(lambda client: client.publish(name, payload, qos=1))
        except SessionLostError:
            # Raise the keep-alive: on a slow link a ping waits behind long messages, and paho-mqtt then disconnects.
            self._keepalive = max(self._keepalive, math.ceil(2 * limits.transfer_seconds(len(payload))))
            raise

    async def subscribe(self, filters: Sequence[str]) -> None:
        """Subscribe now and at every connect.

        Raises:
            SessionLostError: there is no connection, or it ended first.
            SubscribeRejectedError: the broker rejected a filter.
        """
        self._filters |= dict.fromkeys(filters)
        await self._subscribe(self._require_connection(), filters)

    async def unsubscribe(self, filters: Sequence[str]) -> None:
        """Unsubscribe permanently.

        Raises:
            SessionLostError: there is no connection, or it ended first.
        """
        for topic_filter in filters:
            self._filters.pop(topic_filter, None)
        names = [self._at_broker(topic_filter) for topic_filter in filters]
        await self._pacer.subscribing()
        await self._require_connection().call(lambda client: client.unsubscribe(names))

    def _at_broker(self, topic: str) -> str:
        return self._addresses.config.to_broker(tasks.wire_topic(self._task, topic))

    def _require_connection(self) -> Connection:
        if self._connection is None:
            raise SessionLostError("the client is not connected")
        return self._connection

    async def _subscribe(self, connection: Connection, filters: Sequence[str]) -> None:
        if not filters:
            return
        names = [self._at_broker(topic_filter) for topic_filter in filters]
        await self._pacer.subscribing()
        codes = await connection.call(lambda client: client.subscribe([(name, 1) for name in names]))
        check_granted(names, [code.value if isinstance(code, ReasonCode) else code for code in codes])

    async def _connect_once(self) -> bool:
        """Make one connection and keep it until it ends; return whether to try another node without a pause."""
        config = replace(self._addresses.config, keepalive=self._keepalive)
        connection = Connection(config, self._enqueue)
        try:
            futures: set[asyncio.Future[Any]] = {connection.opened, connection.ended}
            await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)
            if not connection.opened.done():
                return await self._record_failure(config, connection.ended.result())
            began = time.monotonic()
            await self._use(config, connection)
        except SubscribeRejectedError as error:
            return await self._record_failure(config, error)
        finally:
            await connection.close()
        lasted = time.monotonic() - began
        _log.info("%s: lost the connection to %s:%d", config.client_id, config.host, config.port)
        self._trouble.lost(config, duration_seconds=lasted, code=None)
        self._backoff.connected_for(lasted)
        return self._addresses.lost(lasted)

    async def _use(self, config: ConnectionConfig, connection: Connection) -> None:
        """Subscribe, and offer the connection to callers until it ends."""
        self._connection = connection
        self._rejection = "the broker accepted the connection, but has not granted the subscriptions. Check its log"
        try:
            await self._subscribe(connection, list(self._filters))
            self._rejection = ""
            self._trouble.connected()
            self._online.set()
            _log.info("%s: connected to %s:%d", config.client_id, config.host, config.port)
            self._on_connect()
            await asyncio.wait([connection.ended])
        except SessionLostError:
            # RabbitMQ and AWS close the connection instead of rejecting a subscription.
            self._rejection = (
                f"the broker closed the connection in response to a subscription. {access_list_hint(config)}"
            )
        finally:
            self._connection = None
            self._online.clear()

    async def _record_failure(self, config: ConnectionConfig, error: Exception) -> bool:
        """Record why an attempt failed; return whether to try another node without a pause."""
        match error:
            case NoFreeSlotError():
                self._rejection = str(error)
            case SubscribeRejectedError():
                self._rejection = f"the broker rejected the subscription to {error.topic}. {access_list_hint(config)}"
            case aiomqtt.MqttCodeError(rc=ReasonCode() as code):
                self._rejection = explain_rejection(config, code.value, str(code))
            case _:
                self._rejection = ""
        reason = self._rejection or str(error)
        await in_daemon_thread(partial(self._trouble.failed, config, reason, probe=not self._rejection))
        return self._addresses.failed()

    def _enqueue(self, message: aiomqtt.Message) -> None:
        if self._inbox.full():
            _log.warning("%s: dropped a message because %d others are waiting", message.topic, self._inbox.qsize())
        else:
            self._inbox.put_nowait(message)

    async def _handle_messages(self) -> None:
        while True:
            message = await self._inbox.get()
            if (topic := self._addresses.config.from_broker(message.topic.value)) is not None:
                task, topic, payload = tasks.from_wire(topic, message.payload)
                # Ignore other tasks' messages: the responses to the operator's other processes arrive here too.
                if task == self._task or tasks.is_fleet_wide(topic):
                    await self._on_message(topic, payload, message.retain)


def access_list_hint(config: ConnectionConfig) -> str:
    """Return advice for an operator who may be missing from the broker's access list."""
    return (
        f"If the broker's ACL does not include {config.client_id}, run `fleetfed keys publish`. "
        "Without a hub, regenerate it with `fleetfed broker render`."
    )
