"""A TCP relay on loopback that behaves like a slow link with a large buffer, which hides its progress from senders."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter

_SEGMENT = 1400


class SlowLink:
    """Carries ``rate`` bytes per second in each direction, for all connections together, ``delay`` seconds late.

    Attributes:
        port: where clients connect, after `open`.
        connections: made so far.
        offered, carried: bytes that the link was given and has delivered, ``up`` to the target and ``down``.
    """

    def __init__(self, *, rate: float, delay: float = 0.0) -> None:
        self.rate = rate
        self.port = self.connections = 0
        self.offered: Counter[str] = Counter()
        self.carried: Counter[str] = Counter()
        self._delay = delay
        self._free_at = {"up": 0.0, "down": 0.0}
        self._writers: list[asyncio.StreamWriter] = []
        self._server: asyncio.Server | None = None

    async def open(self, target: int) -> int:
        """Relay to the port ``target``; return the link's own port."""

        async def serve(near_in: asyncio.StreamReader, near_out: asyncio.StreamWriter) -> None:
            self.connections += 1
            far_in, far_out = await asyncio.open_connection("127.0.0.1", target)
            self._writers += (near_out, far_out)
            await asyncio.gather(self._carry("up", near_in, far_out), self._carry("down", far_in, near_out))

        self._server = await asyncio.start_server(serve, "127.0.0.1", 0)
        self.port = self._server.sockets[0].getsockname()[1]
        return self.port

    def cut(self) -> None:
        """Break every connection; the bytes on the link are lost."""
        while self._writers:
            self._writers.pop().transport.abort()
        self._free_at = dict.fromkeys(self._free_at, 0.0)

    async def close(self) -> None:
        self.cut()
        if self._server is not None:
            self._server.close()
            await self._server.wait_closed()

    async def _carry(self, direction: str, source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        loop = asyncio.get_running_loop()

        def deliver(data: bytes) -> None:
            if sink.is_closing():
                self.offered[direction] -= len(data)
            else:
                self.carried[direction] += len(data)
                sink.write(data)

        with contextlib.suppress(ConnectionError):
            while data := await source.read(_SEGMENT):
                self.offered[direction] += len(data)
                self._free_at[direction] = max(self._free_at[direction], loop.time()) + len(data) / self.rate
                loop.call_at(self._free_at[direction] + self._delay, deliver, data)
        loop.call_at(max(self._free_at[direction], loop.time()) + self._delay + 0.001, sink.close)
