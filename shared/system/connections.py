"""End the connections of an asyncio server, whatever state their TLS handshakes are in."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Collection
from typing import Final

_MAX_LOOP_TURNS_TO_CLOSE: Final = 10
"""A TLS transport takes about three turns from the end of its stream until it closes its socket."""


async def end_connections(connections: Collection[socket.socket]) -> None:
    """Shut accepted sockets down, and let their transports close them.

    If a task is canceled just as its handshake ends, asyncio closes gracefully, and would wait for the client.
    """
    for connection in connections:
        with contextlib.suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)
    for _ in range(_MAX_LOOP_TURNS_TO_CLOSE):
        if any(connection.fileno() >= 0 for connection in connections):
            await asyncio.sleep(0)
