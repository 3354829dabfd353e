"""TCP proxies between a client and a broker, and brokers that misbehave; each runs in its own threads."""

from __future__ import annotations

import contextlib
import socket
import struct
import threading
from collections import Counter
from collections.abc import Callable
from typing import Self

from fleetfed_testing.waiting import PATIENCE

_CONNACK_OK = b"\x20\x02\x00\x00"


def _join(threads: list[threading.Thread]) -> None:
    for thread in threads:
        thread.join(PATIENCE)
        assert not thread.is_alive()


class _Server:
    """A TCP server on a free port."""

    def __init__(self) -> None:
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        self.accepted = 0
        self._more: list[socket.socket] = []
        self._open: set[socket.socket] = set()
        self._lock = threading.Lock()
        self._threads: list[threading.Thread] = []
        self._acceptors = [self._spawn(self._accept, self._listener)]

    def serve(self, client: socket.socket) -> None:
        raise NotImplementedError

    @property
    def idle(self) -> bool:
        """Whether every connection is closed and all its data were passed on."""
        with self._lock:
            return not self._open

    def cut(self) -> None:
        """Reset every connection, as when a radio link is lost or a process is killed."""
        with self._lock:
            sockets = list(self._open)
        for sock in sockets:
            with contextlib.suppress(OSError):
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                sock.shutdown(socket.SHUT_RD)
                sock.close()

    def close(self) -> None:
        for listener in (self._listener, *self._more):
            with contextlib.suppress(OSError):
                listener.shutdown(socket.SHUT_RDWR)
            listener.close()
        # A connection that was accepted a moment ago must be known before all are cut.
        _join(self._acceptors)
        self.cut()
        _join(self._threads)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *args: object) -> None:
        self.close()

    def _spawn(self, call: Callable[..., None], *args: object) -> threading.Thread:
        thread = threading.Thread(target=call, args=args, daemon=True)
        thread.start()
        self._threads.append(thread)
        return thread

    def _track(self, sock: socket.socket) -> None:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with self._lock:
            self._open.add(sock)

    def attach(self, listener: socket.socket) -> None:
        """Serve the connections of another listener, too."""
        self._more.append(listener)
        self._acceptors.append(self._spawn(self._accept, listener))

    def _accept(self, listener: socket.socket) -> None:
        while True:
            try:
                client, _ = listener.accept()
            except OSError:
                return
            self.accepted += 1
            self._track(client)
            self._spawn(self._serve, client)

    def _serve(self, client: socket.socket) -> None:
        with contextlib.suppress(OSError), client:
            self.serve(client)
        with self._lock:
            self._open.discard(client)


class Proxy(_Server):
    """Forwards connections to the port ``target``, and counts the bytes that the client sent and received."""

    def __init__(self, target: int) -> None:
        self.target = target
        self.sent = 0
        self.received = 0
        super().__init__()

    def serve(self, client: socket.socket) -> None:
        self.forward(client, b"")

    def forward(self, client: socket.socket, first: bytes) -> None:
        """Connect to the target, send ``first`` and pass on everything until one side closes."""
        with socket.create_connection(("127.0.0.1", self.target)) as server:
            self._track(server)
            server.sendall(first)
            back = threading.Thread(target=self._pump, args=(server, client, False), daemon=True)
            back.start()
            self._pump(client, server, True)
            back.join(PATIENCE)
            with self._lock:
                self._open.discard(server)

    def _pump(self, source: socket.socket, sink: socket.socket, up: bool) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                if up:
                    self.sent += len(data)
                else:
                    self.received += len(data)
                sink.sendall(data)
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_WR)


class LegacyProxy(Proxy):
    """A broker without MQTT 5 and without TLS: rejects MQTT 5 with ``answer``, forwards MQTT 3.1.1."""

    def __init__(self, target: int, answer: bytes) -> None:
        self.answer = answer
        self.versions: list[int] = []
        super().__init__(target)

    def serve(self, client: socket.socket) -> None:
        first = client.recv(65536)
        level = first[first.index(b"MQTT") + 4]
        self.versions.append(level)
        if level == 5:
            client.sendall(self.answer)
            return
        self.forward(client, first)


class Version5Proxy(Proxy):
    """A broker without TLS that closes MQTT 3.1.1 connections, like Mosquitto with ``accept_protocol_versions 5``."""

    def serve(self, client: socket.socket) -> None:
        first = client.recv(65536)
        if first[first.index(b"MQTT") + 4] == 5:
            self.forward(client, first)


class RawBroker(_Server):
    """An MQTT 3.1.1 broker that sends the packets ``flood`` after each subscription.

    Attributes:
        confirmed: number of PUBACKs from the client.
        confirms: whether to confirm what the client publishes.
        confirmation: the two bytes of a confirmation before the packet identifier.
        requested: the filters of each SUBSCRIBE so far.
        failures: for each filter, the number of further requests that fail with code 0x80.
        may_grant: SUBACKs wait while this event is cleared.
    """

    def __init__(self, flood: list[bytes], *, confirms: bool = True, silent: bool = False) -> None:
        self.flood = flood
        self.confirms = confirms
        self.silent = silent
        self.confirmed = 0
        self.confirmation = b"\x40\x02"
        self.requested: list[list[str]] = []
        self.failures: Counter[str] = Counter()
        self.may_grant = threading.Event()
        self.may_grant.set()
        self._sending = threading.Lock()
        super().__init__()

    def serve(self, client: socket.socket) -> None:
        stream = client.makefile("rb")
        with stream:
            while head := stream.read(1):
                length = shift = 0
                while True:
                    byte = stream.read(1)[0]
                    length |= (byte & 127) << shift
                    shift += 7
                    if byte < 128:
                        break
                body = stream.read(length)
                kind = head[0] >> 4
                if self.silent:
                    continue
                if kind == 1:
                    self._send(client, _CONNACK_OK)
                elif kind == 8:
                    self._send(client, self._suback(body))
                    self._spawn(self._pour, client)
                elif kind == 4:
                    self.confirmed += 1
                elif kind == 3 and head[0] & 6 and self.confirms:
                    (size,) = struct.unpack_from("!H", body)
                    self._send(client, self.confirmation + body[2 + size : 4 + size])
                elif kind == 12:
                    self._send(client, b"\xd0\x00")

    def _suback(self, subscribe: bytes) -> bytes:
        filters = []
        rest = subscribe[2:]
        while rest:
            (size,) = struct.unpack_from("!H", rest)
            filters.append(rest[2 : 2 + size].decode())
            rest = rest[3 + size :]
        codes = bytes(0x80 if self.failures[each] else 1 for each in filters)
        self.failures -= Counter(filters)
        self.requested.append(filters)
        self.may_grant.wait(PATIENCE)
        return bytes([0x90, 2 + len(codes)]) + subscribe[:2] + codes

    def _send(self, client: socket.socket, packet: bytes) -> None:
        with self._sending:
            client.sendall(packet)

    def _pour(self, client: socket.socket) -> None:
        with contextlib.suppress(OSError):
            for packet in self.flood:
                self._send(client, packet)


class BreakingBroker(_Server):
    """Closes each connection after the client's CONNECT.

    Args:
        answer: bytes to send before closing; None to reset the connection instead.

    Attributes:
        connections: number of connections so far.
    """

    def __init__(self, answer: bytes | None) -> None:
        self.answer = answer
        self.connections = 0
        super().__init__()

    def serve(self, client: socket.socket) -> None:
        client.recv(4096)
        self.connections += 1
        if self.answer is None:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        else:
            client.sendall(self.answer)
            # Until it is read, or the close would overtake it.
            client.recv(4096)
        client.close()


def publish_packet(topic: bytes, payload: bytes, *, mid: int = 0) -> bytes:
    """Return an MQTT 3.1.1 PUBLISH packet: QoS 1 with a message id, QoS 0 without."""
    body = struct.pack("!H", len(topic)) + topic + (struct.pack("!H", mid) if mid else b"") + payload
    length, size = bytearray(), len(body)
    while True:
        length.append(size & 127 | (128 if size > 127 else 0))
        size >>= 7
        if not size:
            return bytes([0x32 if mid else 0x30]) + bytes(length) + body
