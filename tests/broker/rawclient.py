"""A minimal MQTT client that sends nothing by itself, to probe brokers."""

from __future__ import annotations

import asyncio
import ssl
from collections import deque
from typing import Any, ClassVar, TypeVar

from fleetfed_testing.mqtt import packets
from fleetfed_testing.mqtt.codec import decode, encode
from fleetfed_testing.mqtt.properties import Properties
from fleetfed_testing.waiting import PATIENCE

T = TypeVar("T")


class RawClient:
    everyone: ClassVar[list[RawClient]] = []
    """All that were opened; a fixture closes what a test leaves open."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, version: int) -> None:
        self.reader, self.writer, self.version = reader, writer, version
        self.inbox: deque[packets.Packet] = deque()
        self.connack: packets.ConnAck | None = None
        self.next_id = 0
        self.everyone.append(self)

    @classmethod
    async def open(
        cls, port: int, *, version: int = 4, tls: ssl.SSLContext | None = None, host: str = "127.0.0.1"
    ) -> RawClient:
        options: dict[str, Any] = {"ssl": tls, "server_hostname": "localhost"} if tls is not None else {}
        reader, writer = await asyncio.open_connection(host, port, limit=2**20, **options)
        return cls(reader, writer, version)

    @classmethod
    async def connect(
        cls,
        port: int,
        name: str,
        *,
        version: int = 4,
        tls: ssl.SSLContext | None = None,
        clean: bool = True,
        keepalive: int = 60,
        will: packets.WillMessage | None = None,
        properties: Properties | None = None,
        username: str | None = None,
    ) -> RawClient:
        client = await cls.open(port, version=version, tls=tls)
        packet = packets.Connect(
            version=version,
            client_id=name,
            clean_start=clean,
            keepalive=keepalive,
            will=will,
            properties=properties or {},
            username=username,
        )
        await client.send(packet)
        client.connack = await client.expect(packets.ConnAck)
        return client

    async def send(self, *several: packets.Packet) -> None:
        self.writer.write(b"".join(encode(packet, self.version) for packet in several))
        await self.writer.drain()

    async def read(self) -> packets.Packet:
        first = (await self.reader.readexactly(1))[0]
        length = shift = 0
        while True:
            byte = (await self.reader.readexactly(1))[0]
            length |= (byte & 0x7F) << shift
            shift += 7
            if byte < 0x80:
                break
        return decode(first, await self.reader.readexactly(length), self.version)

    async def expect(self, kind: type[T], timeout: float = PATIENCE) -> T:
        """Return the next packet of this kind; keep others for later."""
        for packet in self.inbox:
            if isinstance(packet, kind):
                self.inbox.remove(packet)
                return packet
        async with asyncio.timeout(timeout):
            while True:
                packet = await self.read()
                if isinstance(packet, kind):
                    return packet
                self.inbox.append(packet)

    def take_id(self) -> int:
        self.next_id += 1
        return self.next_id

    async def publish(
        self,
        topic: str,
        payload: bytes = b"x",
        *,
        qos: int = 1,
        retain: bool = False,
        properties: Properties | None = None,
    ) -> int:
        """Publish, wait for the acknowledgement, return its code."""
        packet_id = self.take_id() if qos else 0
        await self.send(
            packets.Publish(
                topic=topic, payload=payload, qos=qos, retain=retain, packet_id=packet_id, properties=properties or {}
            )
        )
        if qos == 1:
            return (await self.expect(packets.PubAck)).code
        return 0

    async def subscribe(self, *filters: str, qos: int = 1, **options: Any) -> tuple[int, ...]:
        items = tuple(packets.Subscription(topic_filter=item, qos=qos, **options) for item in filters)
        await self.send(packets.Subscribe(packet_id=self.take_id(), subscriptions=items))
        return (await self.expect(packets.SubAck)).codes

    async def unsubscribe(self, *filters: str) -> tuple[int, ...]:
        await self.send(packets.Unsubscribe(packet_id=self.take_id(), filters=filters))
        return (await self.expect(packets.UnsubAck)).codes

    async def message(self, timeout: float = PATIENCE, *, ack: bool = True) -> packets.Publish:
        packet = await self.expect(packets.Publish, timeout)
        if ack and packet.qos == 1:
            await self.send(packets.PubAck(packet_id=packet.packet_id))
        return packet

    async def messages(self, count: int, *, ack: bool = True) -> list[packets.Publish]:
        return [await self.message(ack=ack) for _ in range(count)]

    async def ping(self) -> None:
        """Make a round trip, after which all earlier messages from the broker have arrived."""
        await self.send(packets.PingReq())
        await self.expect(packets.PingResp)

    async def waiting(self, settle: float = 0.05) -> list[packets.Publish]:
        """Return the messages that have arrived; a round trip and a moment prove that no more follow."""
        await self.ping()
        await asyncio.sleep(settle)
        await self.ping()
        found = [item for item in self.inbox if isinstance(item, packets.Publish)]
        self.inbox = deque(item for item in self.inbox if not isinstance(item, packets.Publish))
        return found

    async def closed(self, timeout: float = PATIENCE) -> int | None:
        """Wait until the broker closes the connection; return the reason code of its DISCONNECT, if it sent one."""
        code = None
        try:
            async with asyncio.timeout(timeout):
                while True:
                    packet = await self.read()
                    if isinstance(packet, packets.Disconnect):
                        code = packet.code
        except (asyncio.IncompleteReadError, ConnectionError, ssl.SSLError):
            return code

    async def disconnect(self, code: int = 0, properties: Properties | None = None) -> None:
        await self.send(packets.Disconnect(code=code, properties=properties or {}))
        await self.close()

    async def close(self) -> None:
        self.writer.close()
        try:
            await asyncio.wait_for(self.writer.wait_closed(), 2)
        except (OSError, ssl.SSLError, TimeoutError):
            self.writer.transport.abort()

    def abort(self) -> None:
        """Close the connection without a DISCONNECT."""
        self.writer.transport.abort()
