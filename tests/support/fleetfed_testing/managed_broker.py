"""A stand-in for a managed broker: a proxy that enforces quotas, in front of a real Mosquitto.

The quotas are the documented ones, written down apart from the profiles that they test. How a service reacts to a
breach is assumed: a reason code in the answer, and nothing is forwarded. MQTT 3.1.1 has no such codes, so there the
connection ends. A rate allows a burst of one second's worth.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import ssl
import threading
import time
from collections import Counter, defaultdict
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

from fleetfed_testing.brokers import free_port
from fleetfed_testing.waiting import PATIENCE

if TYPE_CHECKING:
    from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
    from fleetfed_testing.local_fleet import LocalFleet

_CONNECT, _PUBLISH, _PUBACK, _SUBSCRIBE, _UNSUBSCRIBE, _PINGREQ = 1, 3, 4, 8, 10, 12
_TOO_LARGE, _RATE, _QUOTA = 0x95, 0x96, 0x97


@dataclass(frozen=True, kw_only=True)
class Enforced:
    """Limits of one session: bytes, counts, and rates per second.

    Attributes:
        keeps_alive: the packet types that restart the keep-alive timer, which ends a connection at 1.5 keep-alives.
            None leaves that timer to the broker behind.
    """

    message: float = math.inf
    retained: float = math.inf
    publishes: float = math.inf
    bandwidth: float = math.inf
    retained_per_topic: float = math.inf
    subscriptions: float = math.inf
    subscribes: float = math.inf
    filters: float = math.inf
    wildcard_retained: bool = True
    wills: bool = True
    sessions: bool = True
    keeps_alive: frozenset[int] | None = None


SERVICES: Final = {
    "aws-iot": Enforced(
        message=131_072,
        publishes=100,
        bandwidth=512_000,
        retained_per_topic=1,
        subscriptions=50,
        filters=8,
        wildcard_retained=False,
        keeps_alive=frozenset({_PUBLISH, _PUBACK, _SUBSCRIBE, _PINGREQ}),
    ),
    "azure-event-grid": Enforced(
        message=524_288, retained=65_536, publishes=100, bandwidth=1e6, subscriptions=50, subscribes=5, filters=10
    ),
    "emqx": Enforced(message=102_400, publishes=10, subscriptions=10),
    "hivemq": Enforced(message=5e6),
}


class ManagedBroker:
    """The proxy, on a thread of its own. It is also an `Engine` of a `LocalFleet`.

    Args:
        behind: port of a broker without TLS.
        enforced: may be replaced at any time.

    Attributes:
        rejected: how often each quota was exceeded.
        packets: how many packets of each type the clients sent after their CONNECT.
        most_subscriptions: the most that each client held at a time.
        subscriptions: the filters of each client's session.
        refuse_connects, reject_publishes: reason codes for the next such packets.
    """

    def __init__(self, behind: int, enforced: Enforced) -> None:
        self.port = free_port()
        self.enforced = enforced
        self.rejected: Counter[str] = Counter()
        self.packets: Counter[int] = Counter()
        self.most_subscriptions: Counter[str] = Counter()
        self.subscriptions: dict[str, set[str]] = defaultdict(set)
        self.refuse_connects: list[int] = []
        self.reject_publishes: list[int] = []
        self._behind = behind
        self._tls: Path | None = None
        self._used: dict[tuple[str, str], tuple[float, float]] = {}
        self._clients: dict[str, asyncio.StreamWriter] = {}
        self._listening, self._stop = threading.Event(), asyncio.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._run()), daemon=True)

    def listen(self) -> None:
        """Return once it listens."""
        self._thread.start()
        assert self._listening.wait(PATIENCE)

    def close(self) -> None:
        """End all connections and the thread."""
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._stop.set)
            self._thread.join(PATIENCE)

    def disconnect(self, client: str, code: int) -> None:
        """End a client's connection with a reason code."""
        self._loop.call_soon_threadsafe(self._clients[client].write, _packet(0xE0, bytes([code, 0])))

    def reset_rates(self) -> None:
        """Forget recent traffic, as if every client had been quiet for a while."""
        self._used.clear()

    def lay_out(self, directory: Path, keyring: Keyring) -> None:
        self._tls = keyring.identity_directory("broker") / "tls"

    async def start(self, fleet: LocalFleet, name: str) -> None:
        self.listen()

    def forget(self) -> None:
        raise NotImplementedError

    async def _run(self) -> None:
        self._loop, context = asyncio.get_running_loop(), None
        if self._tls is not None:
            context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
            context.load_cert_chain(self._tls / "cert.pem", self._tls / "key.pem")
        server = await asyncio.start_server(self._serve, "127.0.0.1", self.port, ssl=context)
        self._listening.set()
        await self._stop.wait()
        server.close()

    async def _serve(self, reader: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        from_broker, broker = await asyncio.open_connection("127.0.0.1", self._behind)

        async def up() -> None:
            name, body = self._connect((await _read(reader))[1])
            version5 = body[6] == 5
            if self.refuse_connects:
                client.write(_packet(0x20, bytes([0, self.refuse_connects.pop(0), 0])))
                return
            self._clients[name] = client
            broker.write(_packet(_CONNECT << 4, body))
            patience = 1.5 * int.from_bytes(body[8:10])
            expires = self._loop.time() + patience
            while True:
                keeps_alive = self.enforced.keeps_alive
                try:
                    async with asyncio.timeout_at(expires if keeps_alive and patience else None):
                        first, body = await _read(reader)
                except TimeoutError:
                    self.rejected["keep-alive"] += 1
                    return
                self.packets[first >> 4] += 1
                if keeps_alive is None or first >> 4 in keeps_alive:
                    expires = self._loop.time() + patience
                answer = b""
                if first >> 4 == _PUBLISH:
                    answer = self._publish(name, first, body, version5)
                elif first >> 4 in (_SUBSCRIBE, _UNSUBSCRIBE):
                    answer = self._subscribe(name, first >> 4 == _SUBSCRIBE, body, version5)
                if not answer:
                    broker.write(_packet(first, body))
                elif not version5:
                    return
                elif first & 6:
                    client.write(answer)

        async def down() -> None:
            while True:
                client.write(_packet(*await _read(from_broker)))

        tasks = [asyncio.create_task(up()), asyncio.create_task(down())]
        try:
            with contextlib.suppress(OSError, EOFError, asyncio.CancelledError):
                await asyncio.gather(*(await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED))[0])
        finally:
            for task in tasks:
                task.cancel()
            client.transport.abort()
            broker.close()

    def _connect(self, body: bytearray) -> tuple[str, bytearray]:
        name, at = _text(body, _after_properties(body, 10, body[6] == 5))
        if not self.enforced.sessions:
            body[7] |= 0x02
        if body[7] & 0x02:
            self.subscriptions[name].clear()
        if body[7] & 0x04 and not self.enforced.wills:
            body[7] &= 0xC3
            payload = _text(body, _after_properties(body, at, body[6] == 5))[1]
            del body[at : payload + 2 + int.from_bytes(body[payload : payload + 2])]
        return name, body

    def _publish(self, name: str, first: int, body: bytearray, version5: bool) -> bytes:
        topic, at = _text(body, 0)
        number = body[at : at + 2] if first & 6 else b""
        size, retain, enforced = (
            len(body) - _after_properties(body, at + len(number), version5),
            first & 1,
            self.enforced,
        )
        if self.reject_publishes:
            quota, code = "on demand", self.reject_publishes.pop(0)
        elif size > enforced.message or (retain and size > enforced.retained):
            quota, code = "size", _TOO_LARGE
        elif self._exceeds(name, "publishes", 1, enforced.publishes):
            quota, code = "publishes", _RATE
        elif self._exceeds(name, "bandwidth", size, enforced.bandwidth):
            quota, code = "bandwidth", _QUOTA
        elif retain and self._exceeds("", topic, 1, enforced.retained_per_topic):
            quota, code = "retained per topic", _QUOTA
        else:
            return b""
        self.rejected[quota] += 1
        return _packet(0x40, bytes(number) + bytes([code]))

    def _subscribe(self, name: str, subscribes: bool, body: bytearray, version5: bool) -> bytes:
        at, named = _after_properties(body, 2, version5), []
        while at < len(body):
            each, at = _text(body, at)
            named.append(each)
            if version5 and subscribes and {"+", "#"} & set(each) and not self.enforced.wildcard_retained:
                body[at] |= 0x20  # Retain Handling 2
            at += subscribes
        held = self.subscriptions[name] | set(named) if subscribes else self.subscriptions[name] - set(named)
        if subscribes and len(held) > self.enforced.subscriptions:
            quota = "subscriptions"
        elif len(named) > self.enforced.filters:
            quota = "filters"
        elif self._exceeds(name, "subscribes", 1, self.enforced.subscribes):
            quota = "subscribes"
        else:
            self.subscriptions[name] = held
            self.most_subscriptions[name] = max(self.most_subscriptions[name], len(held))
            return b""
        self.rejected[quota] += 1
        return _packet(0x90 if subscribes else 0xB0, bytes(body[:2]) + b"\0" + bytes([_QUOTA]) * len(named))

    def _exceeds(self, name: str, what: str, cost: float, rate: float) -> bool:
        now = time.monotonic()
        used, then = self._used.get((name, what), (0.0, 0.0))
        used = max(0.0, used - (now - then) * rate) + cost
        if used <= rate:
            self._used[name, what] = used, now
        return used > rate


def _packet(first: int, body: bytes | bytearray) -> bytes:
    length, size = bytearray(), len(body)
    while size > 127:
        length.append(size & 127 | 128)
        size >>= 7
    return bytes([first, *length, size]) + body


async def _read(stream: asyncio.StreamReader) -> tuple[int, bytearray]:
    head = bytearray(await stream.readexactly(2))
    while head[-1] & 128:
        head += await stream.readexactly(1)
    return head[0], bytearray(await stream.readexactly(_number(head, 1)[0]))


def _number(data: bytearray, at: int) -> tuple[int, int]:
    end = next(index for index in range(at, len(data)) if data[index] < 128) + 1
    return sum((byte & 127) << 7 * place for place, byte in enumerate(data[at:end])), end


def _after_properties(body: bytearray, at: int, version5: bool) -> int:
    return sum(_number(body, at)) if version5 else at


def _text(body: bytearray, at: int) -> tuple[str, int]:
    end = at + 2 + int.from_bytes(body[at : at + 2])
    return body[at + 2 : end].decode(), end
