"""Run one aiomqtt connection in a daemon thread.

aiomqtt connects in the event loop's default executor, which cannot be cancelled, and the process waits for that
executor before it exits. On the caller's loop, Ctrl-C would wait for the timeouts of DNS, TCP, the proxy and TLS.

The connection uses MQTT 3.1.1, which has no properties. paho-mqtt closes an MQTT 5 connection on some legal properties,
and a retained message would deliver them again on every connect.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import socket
import ssl
import threading
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final, TypeVar

import aiomqtt

from fleetfed.sdk.client.locks import own_client_id
from fleetfed.shared.mqtt import network
from fleetfed.shared.mqtt.config import ConnectionConfig
from fleetfed.shared.mqtt.errors import SessionLostError
from fleetfed.shared.mqtt.library_log import LIBRARY_LOG

_log = logging.getLogger(__name__)

T = TypeVar("T")

_DISCONNECT_TIMEOUT_SECONDS: Final = 0.5


def in_daemon_thread(function: Callable[[], T]) -> asyncio.Future[T]:
    """Call a blocking function as `asyncio.to_thread` does, but let the process exit before it returns."""
    result: asyncio.Future[T] = asyncio.get_running_loop().create_future()
    threading.Thread(target=_resolve, args=(result, function), name="operator-mqtt", daemon=True).start()
    return result


class _BlockingLoop(asyncio.SelectorEventLoop):
    """An event loop that runs executor calls inline, blocking the loop's thread."""

    def run_in_executor(self, executor: Any, func: Callable[..., T], *args: Any) -> asyncio.Future[T]:  # type: ignore[override]
        del executor
        result: asyncio.Future[T] = self.create_future()
        result.set_result(func(*args))
        return result


class Connection:
    """One connection attempt, which starts at once, and the resulting connection. Always `close` it.

    Args:
        config: the broker, and the operator's id as ``client_id``.
        on_message: called on the caller's event loop.

    Attributes:
        opened: done when the broker has accepted the connection.
        ended: done when the attempt has failed or the connection has ended; the result is the cause.
    """

    def __init__(self, config: ConnectionConfig, on_message: Callable[[aiomqtt.Message], None]) -> None:
        self._caller = asyncio.get_running_loop()
        self._on_message = on_message
        self._resources = contextlib.ExitStack()
        self._loop = _BlockingLoop()
        self._loop.set_exception_handler(_log_unretrieved)
        self._closing: asyncio.Future[None] = self._loop.create_future()
        self.opened: asyncio.Future[None] = self._caller.create_future()
        self.ended = in_daemon_thread(partial(self._run, config))

    async def call(self, use: Callable[[aiomqtt.Client], Coroutine[Any, Any, T]]) -> T:
        """Use the client of an open connection. There is no timeout: keep-alive ends a dead connection.

        Raises:
            SessionLostError: the connection ended first.
        """
        result: asyncio.Future[T] = self._caller.create_future()

        def finish(task: asyncio.Task[T]) -> None:
            # aiomqtt raises its errors only when the connection is gone.
            if not task.cancelled() and not isinstance(task.exception(), aiomqtt.MqttError):
                _resolve(result, task.result)

        _call_in(self._loop, lambda: self._loop.create_task(use(self._client)).add_done_callback(finish))
        futures: set[asyncio.Future[Any]] = {result, self.ended}
        await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)
        if not result.done():
            raise SessionLostError(str(self.ended.result()))
        return result.result()

    async def close(self) -> None:
        """Disconnect. An unfinished connection attempt is not awaited: its thread ends it as soon as it can."""
        _call_in(self._loop, self._closing.cancel)
        if self.opened.done():
            await asyncio.wait([self.ended], timeout=2 * _DISCONNECT_TIMEOUT_SECONDS)

    def _run(self, config: ConnectionConfig) -> Exception:
        with self._resources, asyncio.Runner(loop_factory=lambda: self._loop):
            try:
                self._loop.run_until_complete(self._serve(config))
            except Exception as error:  # noqa: BLE001 - paho-mqtt passes on whatever a bad packet causes
                return error
            except asyncio.CancelledError:
                pass
        return SessionLostError("the connection was closed")

    async def _serve(self, config: ConnectionConfig) -> None:
        client = self._client = self._make_client(self._resources.enter_context(own_client_id(config)))
        # aiomqtt leaves its socket open if it is cancelled while it connects or disconnects. So `close` only ends this
        # wait, and the task is cancelled with the loop, after the DISCONNECT.
        receiving = self._loop.create_task(self._receive(client))
        try:
            await asyncio.wait([receiving, self._closing], return_when=asyncio.FIRST_COMPLETED)
            if receiving.done():
                receiving.result()
        finally:
            client.timeout = _DISCONNECT_TIMEOUT_SECONDS
            with contextlib.suppress(aiomqtt.MqttError):
                await client.__aexit__(None, None, None)

    async def _receive(self, client: aiomqtt.Client) -> None:
        # ``async with`` would leave the socket open if the broker does not answer the CONNECT.
        await client.__aenter__()
        if self._closing.done():
            return
        client.timeout = math.inf
        _resolve(self.opened, lambda: None)
        async for message in client.messages:
            _call_in(self._caller, self._on_message, message)

    def _close_at_end(self, tls: ssl.SSLSocket) -> None:
        # paho-mqtt leaves its socket open after a failed WebSocket handshake, and when the DISCONNECT cannot be sent.
        self._resources.callback(tls.close)

    def _make_client(self, config: ConnectionConfig) -> aiomqtt.Client:
        context = network.tls_context(config, on_socket=self._close_at_end)
        proxy = network.proxy_options(config)
        return aiomqtt.Client(
            config.host,
            config.port,
            identifier=config.client_id_prefix + config.client_id,
            username=config.username or None,
            password=network.password(config),
            protocol=aiomqtt.ProtocolVersion.V311,
            clean_session=True,
            keepalive=config.keepalive,
            timeout=config.connect_timeout,
            tls_context=context,
            transport="websockets" if config.websocket else "tcp",
            websocket_path=config.websocket or None,
            proxy=aiomqtt.ProxySettings(**proxy) if proxy else None,
            socket_options=[(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)],
            logger=LIBRARY_LOG,
        )


def _log_unretrieved(_: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Log an unretrieved exception as info only. aiomqtt leaves some after a lost connection, which `ended` reports."""
    _log.info("%s: %r", context["message"], context.get("exception"))


def _resolve(future: asyncio.Future[T], function: Callable[[], T]) -> None:
    """Call ``function``, and pass its result or exception to another thread's future, unless that is already done."""
    try:
        settle = partial(future.set_result, function())
    except Exception as error:  # noqa: BLE001 - it is raised where the future is awaited
        settle = partial(future.set_exception, error)
    _call_in(future.get_loop(), lambda: future.done() or settle())


def _call_in(loop: asyncio.AbstractEventLoop, callback: Callable[..., object], *arguments: object) -> None:
    """Schedule a call on another thread's loop, unless that loop is closed."""
    with contextlib.suppress(RuntimeError):
        loop.call_soon_threadsafe(callback, *arguments)
