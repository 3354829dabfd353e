"""Count the bytes on a TCP link."""

from __future__ import annotations

import contextlib
import selectors
import socket
import threading
import time
from typing import Any


class CountingProxy:
    """Forwards TCP connections to ``port``, and counts their bytes and segments."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        self._lock = threading.Lock()
        self.up = 0
        self.down = 0
        self.segments = 0
        self.connections = 0
        self.times: list[float] = []
        self._latest: socket.socket | None = None
        threading.Thread(target=self._accept, name="proxy", daemon=True).start()

    def counts(self) -> tuple[int, int, int]:
        """Bytes up, bytes down, segments that carried them."""
        return self.up, self.down, self.segments

    def cut(self) -> None:
        """End the latest connection, as a broken link would."""
        if self._latest is not None:
            self._latest.shutdown(socket.SHUT_RDWR)

    def _accept(self) -> None:
        while True:
            client, _ = self._listener.accept()
            self._latest = client
            self.connections += 1
            threading.Thread(target=self._carry, args=(client,), daemon=True).start()

    def _carry(self, client: socket.socket) -> None:
        with (
            contextlib.suppress(ConnectionError),
            client,
            socket.create_connection(("127.0.0.1", self._port)) as server,
            selectors.DefaultSelector() as ready,
        ):
            for each in (client, server):
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            ready.register(client, selectors.EVENT_READ, server)
            ready.register(server, selectors.EVENT_READ, client)
            while True:
                for key, _ in ready.select():
                    source: Any = key.fileobj
                    data = source.recv(65536)
                    if not data:
                        return
                    self._count(len(data), is_up=source is client)
                    key.data.sendall(data)

    def _count(self, size: int, *, is_up: bool) -> None:
        with self._lock:
            if is_up:
                self.up += size
            else:
                self.down += size
            self.segments += -(-size // 1448)
            self.times.append(time.monotonic())
