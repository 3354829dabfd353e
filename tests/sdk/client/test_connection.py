"""One connection in a thread of its own, as the caller's event loop sees it."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from typing import Any

import pytest
from fleetfed_testing.brokers import free_port
from fleetfed_testing.waiting import eventually

from fleetfed.sdk.client.connection import Connection, in_daemon_thread
from fleetfed.shared.mqtt.config import ConnectionConfig
from fleetfed.shared.mqtt.errors import SessionLostError


def connect(port: int, heard: list[Any]) -> Connection:
    config = ConnectionConfig(host="127.0.0.1", port=port, client_id="op")
    return Connection(config, lambda message: heard.append((message.payload, threading.current_thread())))


async def test_messages_and_errors_arrive_in_the_callers_thread(embedded_broker: Callable[..., Any]) -> None:
    heard: list[Any] = []
    connection = connect(embedded_broker(tls=False).port, heard)
    try:
        await connection.opened
        with pytest.raises(ValueError, match="wildcard"):
            await connection.call(lambda client: client.publish("a/#"))
        await connection.call(lambda client: client.subscribe("a/b"))
        await connection.call(lambda client: client.publish("a/b", b"echo"))
        await eventually(lambda: heard)
    finally:
        await connection.close()
    assert heard == [(b"echo", threading.current_thread())]
    assert isinstance(await connection.ended, SessionLostError)


async def test_pending_call_raises_session_lost_on_disconnect(embedded_broker: Callable[..., Any]) -> None:
    broker = embedded_broker(tls=False)
    connection = connect(broker.port, [])
    try:
        await connection.opened
        waiting = asyncio.create_task(connection.call(lambda _: asyncio.Event().wait()))
        await asyncio.to_thread(broker.stop)
        with pytest.raises(SessionLostError):
            await waiting
    finally:
        await connection.close()


async def test_failed_connection_reports_its_cause_and_never_opens() -> None:
    connection = connect(free_port(), [])
    assert "refused" in str(await connection.ended)
    assert not connection.opened.done()
    await connection.close()


async def test_a_blocking_call_does_not_keep_the_process_alive() -> None:
    assert (await in_daemon_thread(threading.current_thread)).daemon
    with pytest.raises(ZeroDivisionError):
        await in_daemon_thread(lambda: 1 // 0)
