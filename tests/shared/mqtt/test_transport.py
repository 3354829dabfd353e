"""The socket below a connection: TLS, broken packets and fair reading."""

from __future__ import annotations

import asyncio
import dataclasses
import os
import socket
from collections.abc import Callable
from pathlib import Path

import pytest
from fleetfed_testing.brokers import FleetPki, Mosquitto, RunningBroker
from fleetfed_testing.mqtt_peer import MakePeer
from fleetfed_testing.proxies import BreakingBroker, Proxy, RawBroker, publish_packet
from fleetfed_testing.waiting import eventually

from fleetfed.shared.mqtt.config import ConnectionConfig, Protocol

V311 = Protocol.V311


async def test_flood_of_ping_responses_does_not_starve_the_event_loop(peer: MakePeer) -> None:
    noise = [b"\xd0\x00" * 5_000]
    with RawBroker([*noise, publish_packet(b"work", b"after", mid=1)]) as broker:
        config = ConnectionConfig(host="127.0.0.1", port=broker.port, client_id="d-1", protocol=V311)
        one = await peer(config, "work", connected=False)
        turns = 0
        while not one.messages:
            await asyncio.sleep(0)
            turns += 1
        # 5,000 packets, at most 64 in one turn of the loop.
        assert turns > 75
        assert one.payloads == [b"after"]


@pytest.mark.long_cases
@pytest.mark.parametrize(
    "answer",
    [None, b"\x20\xff\xff\xff\xff\xff\xff", b"\x30\xff\xff\xff\x7f", b"\x00\x00"],
    ids=["a reset", "a length without end", "a packet beyond measure", "no packet of MQTT"],
)
async def test_connection_broken_before_connack_is_retried(peer: MakePeer, answer: bytes | None) -> None:
    with BreakingBroker(answer) as broker:
        config = ConnectionConfig(
            host="127.0.0.1", port=broker.port, client_id="d-1", connect_timeout=0.2, reconnect_cap=0.05
        )
        one = await peer(config, connected=False)
        await eventually(lambda: broker.connections > 4 or one.task.done())
        assert not one.task.done()
        assert one.session.statistics().failed_connects >= 4


@pytest.mark.long
async def test_connection_is_retried_after_client_certificate_rejection(tmp_path: Path, peer: MakePeer) -> None:
    ours, theirs = FleetPki(tmp_path / "ours"), FleetPki(tmp_path / "theirs")
    stranger = theirs.client("d-1")
    broker = Mosquitto(tmp_path / "broker", ours)
    try:
        tls = dataclasses.replace(ours.client("d-1"), cert=stranger.cert, key=stranger.key)
        config = ConnectionConfig(
            host="127.0.0.1", port=broker.port, client_id="d-1", tls=tls, connect_timeout=5.0, reconnect_cap=0.05
        )
        one = await peer(config, connected=False)
        await eventually(lambda: one.session.statistics().failed_connects > 8 or one.task.done())
        assert not one.task.done()
    finally:
        broker.stop()


@pytest.mark.long
async def test_server_with_mismatched_hostname_is_not_trusted(any_broker: RunningBroker, peer: MakePeer) -> None:
    # Also this machine, and not in the broker's certificate.
    with socket.create_server(("127.0.0.2", 0)) as listener, Proxy(any_broker.port) as proxy:
        proxy.attach(listener)
        config = dataclasses.replace(any_broker.config("d-1", port=listener.getsockname()[1]), host="127.0.0.2")
        one = await peer(config, connected=False)
        await eventually(lambda: one.session.statistics().failed_connects >= 2)
        assert not one.connects
        assert one.session.meter.snapshot().sent > 0


@pytest.mark.long_cases
async def test_nagles_algorithm_is_off(any_broker: RunningBroker, peer: MakePeer) -> None:
    """With delayed acknowledgements, it adds 40 ms to each round trip."""
    connection = (await peer(any_broker.config("d-1"))).session._connection
    assert connection is not None
    stream = connection._client.socket()
    assert isinstance(stream, socket.socket)
    assert stream.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)


@pytest.mark.long
@pytest.mark.needs("mosquitto")
async def test_stopped_sessions_leak_no_file_descriptors(
    mosquitto_broker: Callable[..., Mosquitto], peer: MakePeer
) -> None:
    broker = mosquitto_broker()
    first = await peer(broker.config("d-1"), "work")
    await first.stop()
    files = len(os.listdir("/proc/self/fd"))
    for _ in range(5):
        one = await peer(broker.config("d-1"), "work")
        await one.stop()
    assert len(os.listdir("/proc/self/fd")) == files
