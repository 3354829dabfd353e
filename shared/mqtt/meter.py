"""Count the bytes that a client sends and receives.

The kernel counts the bytes of each TCP connection, including the TLS overhead. Its counters cost nothing
until they are read. If they are unavailable, a connection counts its topics and payloads instead.
"""

from __future__ import annotations

import socket
import struct
import sys
import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

# linux/tcp.h, struct tcp_info. Offsets never move: fields are only added at its end.
_BYTES_ACKED_OFFSET: Final = 120
_BYTES_RECEIVED_OFFSET: Final = 128
_BYTES_NOT_SENT_OFFSET: Final = 144
_BYTES_SENT_OFFSET: Final = 200
_FULL_TCP_INFO_BYTES: Final = 216


@dataclass(frozen=True, slots=True)
class ByteCount:
    """Bytes in each direction, seen from the client."""

    sent: int = 0
    received: int = 0

    def __add__(self, other: ByteCount) -> ByteCount:
        return ByteCount(self.sent + other.sent, self.received + other.received)

    def __sub__(self, other: ByteCount) -> ByteCount:
        return ByteCount(self.sent - other.sent, self.received - other.received)


def kernel_count(sock: socket.socket) -> ByteCount | None:
    """Return the bytes that ``sock`` carried, without retransmissions; None if the kernel has no count."""
    if sys.platform != "linux" or not hasattr(socket, "TCP_INFO"):
        return None
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 256)
    except OSError:
        return None
    if len(info) < _BYTES_RECEIVED_OFFSET + 8:
        return None
    (received,) = struct.unpack_from("=Q", info, _BYTES_RECEIVED_OFFSET)
    if len(info) >= _FULL_TCP_INFO_BYTES:
        # Bytes that the kernel still buffers count as sent, so that the last packet before a close is included.
        (waiting,) = struct.unpack_from("=I", info, _BYTES_NOT_SENT_OFFSET)
        sent, retransmitted = struct.unpack_from("=QQ", info, _BYTES_SENT_OFFSET)
        return ByteCount(sent - retransmitted + waiting, received)
    (acked,) = struct.unpack_from("=Q", info, _BYTES_ACKED_OFFSET)
    return ByteCount(acked, received)


class ByteMeter:
    """Counts the bytes of all connections of one client, across reconnects; safe to read from any thread."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._open: set[Callable[[], ByteCount]] = set()
        self._closed = ByteCount()

    def opened(self, count: Callable[[], ByteCount]) -> None:
        """Include a connection; ``count`` returns its bytes so far, until `closing`."""
        with self._lock:
            self._open.add(count)

    def closing(self, count: Callable[[], ByteCount]) -> None:
        """Record a connection's final count; call this before its socket is closed."""
        with self._lock:
            self._open.remove(count)
            self._closed += count()

    def snapshot(self) -> ByteCount:
        """Return the bytes on the TCP streams so far."""
        with self._lock:
            return sum((count() for count in self._open), self._closed)
