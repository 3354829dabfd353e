"""Own an operator's MQTT connection, and share it with other programs."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
from collections.abc import Sequence
from socket import socket
from typing import Final

from fleetfed.cloud_coordinator.operator.relay.frames import (
    PROTOCOL,
    Call,
    Event,
    FrameKind,
    GuestRequest,
    Welcome,
    frame,
    read,
)
from fleetfed.cloud_coordinator.operator.relay.listener import Listener
from fleetfed.shared.errors import LocalProtocolError, RemoteProtocolError
from fleetfed.shared.mqtt.config import ConnectionConfig
from fleetfed.shared.mqtt.errors import BrokerRefusedError, SessionLostError
from fleetfed.shared.mqtt.session import OnConnect, OnMessage, Session
from fleetfed.shared.version import VERSION
from fleetfed.shared.wire import limits

_log = logging.getLogger(__name__)

_BACKLOG: Final = 16 * limits.MIB
"""Most unread bytes for a guest. One with more is suspended; it is disconnected, and connects again when it resumes."""


class Host:
    """An MQTT session that guests can use as well; `run` it once.

    Args:
        connection: broker and identity.
        listener: this program's own subscriptions.
        on_connect, on_message: for this program, as for `Session`.

    Raises:
        ConfigError: the TLS files are invalid.
    """

    def __init__(
        self, connection: ConnectionConfig, listener: Listener, *, on_connect: OnConnect, on_message: OnMessage
    ) -> None:
        self._own = listener
        self._on_connect = on_connect
        self._on_message = on_message
        self._guests: dict[asyncio.StreamWriter, Listener] = {}
        self._serving: set[asyncio.Task[None]] = set()
        self._broker = f"{connection.host}:{connection.port}"
        self._session = Session(
            connection,
            subscriptions=list(listener.filters),
            on_connect=self._connected,
            on_message=self._on_any_message,
            on_disconnect=self._disconnected,
        )

    @property
    def connected(self) -> bool:
        """Whether the broker is connected."""
        return self._session.connected

    async def run(self, channel: socket | None) -> None:
        """Stay connected until cancelled.

        Args:
            channel: the socket for guests; None for a host without guests.
        """
        server = None if channel is None else await asyncio.start_unix_server(self._accept, sock=channel)
        try:
            await self._session.run()
        finally:
            # Guests are disconnected last: one of them becomes the host, and this connection must be closed by then.
            if server is not None:
                server.close()
            for task in self._serving:
                task.cancel()
            await asyncio.gather(*self._serving, return_exceptions=True)

    async def publish(self, topic: str, payload: bytes) -> None:
        """Publish; raises what `Session.publish` does."""
        await self._session.publish(topic, payload)

    async def subscribe(self, filters: Sequence[str]) -> None:
        """Subscribe to filters that a listener already has; raises what `Session.subscribe` does."""
        await self._session.subscribe(filters)

    async def unsubscribe(self, filters: Sequence[str]) -> None:
        """Unsubscribe from those filters that no listener has any more; raises what `Session.unsubscribe` does."""
        wanted = set(self._own.filters).union(*(guest.filters for guest in self._guests.values()))
        if gone := [each for each in filters if each not in wanted]:
            await self._session.unsubscribe(gone)

    async def _connected(self, session_present: bool) -> None:
        for writer, guest in self._guests.items():
            guest.reconnected()
            self._send(writer, Event(kind=FrameKind.CONNECTED))
        self._own.reconnected()
        await self._on_connect(session_present)

    async def _disconnected(self, reason: str) -> None:
        del reason
        for writer in self._guests:
            self._send(writer, Event(kind=FrameKind.DISCONNECTED))

    async def _on_any_message(self, topic: str, payload: bytes, retained: bool) -> None:
        for writer, guest in self._guests.items():
            if guest.wants(topic, retained=retained):
                self._send(writer, Event(kind=FrameKind.MESSAGE, topic=topic, payload=payload, retained=retained))
        if self._own.wants(topic, retained=retained):
            await self._on_message(topic, payload, retained)

    def _send(self, writer: asyncio.StreamWriter, event: Event) -> None:
        if writer.transport.get_write_buffer_size() > _BACKLOG:
            writer.transport.abort()
        else:
            writer.write(frame(event))

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # Given a coroutine, the server would make the task itself and log its cancellation as an error.
        task = asyncio.create_task(self._serve(reader, writer))
        self._serving.add(task)
        task.add_done_callback(self._serving.discard)
        task.add_done_callback(lambda _: writer.close())

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        guest = self._guests[writer] = Listener()
        welcome = Welcome(protocol=PROTOCOL, broker=self._broker, software=VERSION, process=os.getpid())
        writer.write(frame(welcome))
        try:
            if self.connected:
                self._send(writer, Event(kind=FrameKind.CONNECTED))
            while True:
                self._send(writer, await self._perform(await read(reader, Call), guest))
        except (EOFError, ConnectionError):
            pass
        except (RemoteProtocolError, LocalProtocolError) as error:
            _log.warning("another program that shares this connection was disconnected: %s", error)
        finally:
            del self._guests[writer]
            writer.close()
            with contextlib.suppress(SessionLostError):
                await self.unsubscribe(list(guest.filters))

    async def _perform(self, call: Call, guest: Listener) -> Event:
        try:
            match call.verb:
                case GuestRequest.PUBLISH:
                    await self.publish(call.topics[0], call.payload)
                case GuestRequest.SUBSCRIBE:
                    guest.subscribe(call.topics)
                    await self.subscribe(call.topics)
                case GuestRequest.UNSUBSCRIBE:
                    guest.unsubscribe(call.topics)
                    await self.unsubscribe(call.topics)
        except SessionLostError:
            return Event(kind=FrameKind.LOST)
        except BrokerRefusedError as error:
            return Event(kind=FrameKind.REFUSED, topic=error.topic, code=error.code)
        return Event(kind=FrameKind.DONE)
