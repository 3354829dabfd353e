"""What receiving costs FleetFed's session on paho-mqtt, beside a plain aiomqtt client, on a real Mosquitto.

    python -m bench.capacity.mqtt_client

The first table is the processor time of the client's thread, and the messages in its memory while its handler stalls.
The second is the time for 100 KB there and back over TLS and over WebSockets, the front end's time included.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import aiomqtt
from fleetfed_testing.brokers import FleetPki, Mosquitto
from fleetfed_testing.mqtt.properties import write_varint
from fleetfed_testing.mqtt_peer import Peer
from fleetfed_testing.networks import alpn_front, websocket_front
from fleetfed_testing.waiting import eventually

from fleetfed.shared.mqtt.config import ConnectionConfig

COUNT = 500
PAYLOAD = os.urandom(100_000)
Receiver = tuple[Callable[[int], Awaitable[None]], Callable[[], int]]
"""A function that handles so many messages, and one that returns how many wait in memory."""


def send(port: int, count: int, payload: bytes, properties: bytes = b"") -> None:
    """Publish at QoS 1 without a library, which would reject or slow down such properties."""
    with socket.create_connection(("127.0.0.1", port)) as sender:
        sender.sendall(b"\x10\x0e\x00\x04MQTT\x05\x02\x00\x3c\x00\x00\x01s")
        sender.recv(100)
        body = b"\x00\x02up\x00\x01" + write_varint(len(properties)) + properties + payload
        for _ in range(count):
            sender.sendall(b"\x32" + write_varint(len(body)) + body)
            sender.recv(100)


@contextlib.asynccontextmanager
async def session(broker: Mosquitto) -> AsyncIterator[Receiver]:
    peer = Peer(broker.config("g-1", keepalive=300), "up")
    peer.gate.clear()

    async def handle(count: int) -> None:
        peer.gate.set()
        await peer.until(lambda: len(peer.messages) >= count)
        peer.messages.clear()
        peer.gate.clear()

    await peer.session.wait_connected()
    yield handle, lambda: peer.session.statistics().queue_messages
    await peer.stop()


@contextlib.asynccontextmanager
async def plain_aiomqtt(broker: Mosquitto) -> AsyncIterator[Receiver]:
    async with aiomqtt.Client("127.0.0.1", broker.port, protocol=aiomqtt.ProtocolVersion.V5, keepalive=300) as client:

        async def handle(count: int) -> None:
            for _ in range(count):
                await anext(client.messages)

        await client.subscribe("up", qos=1)
        yield handle, lambda: len(client.messages)


async def receive(broker: Mosquitto) -> None:
    print(f"{'client':<10}{'per 100 KB':>12}{'held in a stall':>18}{'50,000 properties':>20}")
    for name, make in (("FleetFed", session), ("aiomqtt", plain_aiomqtt)):
        async with make(broker) as (handle, waiting):
            began = time.thread_time()
            await asyncio.to_thread(send, broker.port, COUNT, PAYLOAD)
            await asyncio.sleep(2)
            held = waiting()
            await handle(COUNT)
            each, began = (time.thread_time() - began) / COUNT, time.thread_time()
            await asyncio.to_thread(send, broker.port, 1, b"x", b"\x26\0\0\0\0" * 50_000)
            await handle(1)
            print(f"{name:<10}{each * 1000:>9.2f} ms{held:>11} of {COUNT}{time.thread_time() - began:>18.3f} s")


async def transports(broker: Mosquitto) -> None:
    server, files = broker.pki.server(), broker.pki.client("d-1")
    async with alpn_front(server, broker.port, "mqtt") as tls, websocket_front(server, broker.port) as web:
        for name, port, path in (("TLS", tls, ""), ("WebSockets", web, "/mqtt")):
            config = ConnectionConfig(
                host="localhost", port=port, client_id=name, tls=files, alpn="mqtt", websocket=path
            )
            peer = Peer(config, name)
            await peer.session.wait_connected()
            began = time.thread_time()
            await asyncio.gather(*(peer.session.publish(name, PAYLOAD) for _ in range(50)))
            await eventually(lambda peer=peer: len(peer.messages) == 50)  # type: ignore[misc]
            print(f"{name:<12}{(time.thread_time() - began) * 20:>7.1f} ms")
            await peer.stop()


def main() -> None:
    with tempfile.TemporaryDirectory() as directory:
        broker = Mosquitto(Path(directory), FleetPki(Path(directory)), tls=False)
        try:
            asyncio.run(receive(broker))
            print()
            asyncio.run(transports(broker))
        finally:
            broker.stop()


if __name__ == "__main__":
    main()
