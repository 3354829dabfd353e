"""Covers the MQTT client against servers that misbehave in one particular way."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest
from fleetfed_testing.brokers import Embedded, RunningBroker
from fleetfed_testing.mqtt_peer import MakePeer
from fleetfed_testing.proxies import BreakingBroker, LegacyProxy, RawBroker, publish_packet
from fleetfed_testing.waiting import PATIENCE, eventually

from fleetfed.shared.mqtt.config import ConnectionConfig, Protocol

V311 = Protocol.V311


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("answer", "remembered"),
    [
        pytest.param(b"\x20\x03\x00\x84\x00", True, id="connack-0x84"),
        pytest.param(b"\x20\x02\x00\x01", True, id="connack-0x01"),
        pytest.param(b"", False, id="closes"),
    ],
)
async def test_client_falls_back_to_mqtt_311_on_a_legacy_broker(
    answer: bytes, remembered: bool, any_plain_broker: RunningBroker, peer: MakePeer
) -> None:
    with LegacyProxy(any_plain_broker.port, answer) as proxy:
        one = await peer(any_plain_broker.config("d-1", port=proxy.port), "news")
        await one.session.publish("news", b"hello")
        await one.until(lambda: one.messages)
        assert not one.session.statistics().version5
        assert proxy.versions == [5, 4]
        proxy.cut()
        await one.until(lambda: len(one.connects) == 2)
        assert one.connects == [False, True]
        assert proxy.versions == ([5, 4, 4] if remembered else [5, 4, 5, 4])


@pytest.mark.long
async def test_reading_pauses_when_the_broker_ignores_receive_maximum(peer: MakePeer) -> None:
    flood = [publish_packet(b"work", b"%05d" % number + bytes(5000), mid=number) for number in range(1, 3001)]
    with RawBroker(flood) as broker:
        config = ConnectionConfig(
            host="127.0.0.1",
            port=broker.port,
            client_id="d-1",
            protocol=V311,
            queue_messages=32,
            receive_maximum=8,
        )
        one = await peer(config, "work")
        one.gate.clear()
        await eventually(lambda: one.session.statistics().pauses)
        stopped = one.session.statistics()
        assert stopped.pauses == 1
        assert stopped.queue_messages_high == 32
        one.gate.set()
        await one.until(lambda: len(one.messages) == 3000)
        assert [int(payload[:5]) for payload in one.payloads] == list(range(1, 3001))
        assert one.session.statistics().queue_messages_high == 32
        await eventually(lambda: broker.confirmed == 3000)


async def test_handler_may_publish_while_reading_is_stopped(peer: MakePeer) -> None:
    flood = [publish_packet(b"work", bytes(5000), mid=number) for number in range(1, 301)]
    with RawBroker(flood) as broker:
        config = ConnectionConfig(
            host="127.0.0.1",
            port=broker.port,
            client_id="d-1",
            protocol=V311,
            queue_messages=8,
            receive_maximum=8,
        )
        one = await peer(config, "work", connected=False)
        one.on_each = lambda payload: one.session.publish("answer", b"x")
        await one.until(lambda: len(one.messages) == 300)
        assert one.session.statistics().published == 300


@pytest.mark.long
async def test_unacknowledged_publish_keeps_queue_limit_while_handler_progresses(
    peer: MakePeer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fleetfed.shared.mqtt.inbox._STUCK_HANDLER_SECONDS", PATIENCE)
    flood = [publish_packet(b"work", bytes(100), mid=number) for number in range(1, 101)]
    with RawBroker(flood, confirms=False) as broker:
        config = ConnectionConfig(host="127.0.0.1", port=broker.port, client_id="d-1", protocol=V311, queue_messages=8)
        one = await peer(config, "work", connected=False)
        one.on_each = lambda _: asyncio.sleep(0.001)
        await one.session.wait_connected()
        waiting = asyncio.create_task(one.session.publish("receipt", b"x"))
        await one.until(lambda: len(one.messages) == 100)
        assert one.session.statistics().queue_messages_high == 8
        waiting.cancel()


@pytest.mark.long_cases
async def test_immediate_disconnect_by_one_node_does_not_affect_the_next_connection(
    any_plain_broker: RunningBroker, peer: MakePeer
) -> None:
    # CONNACK, and DISCONNECT because the server is shutting down.
    with BreakingBroker(b"\x20\x03\x00\x00\x00\xe0\x01\x8b") as broken:
        nodes = (f"127.0.0.1:{broken.port}", f"127.0.0.1:{any_plain_broker.port}")
        one = await peer(any_plain_broker.config("d-1", port=broken.port, others=nodes), "work")
        assert broken.connections
        await one.session.publish("work", b"still here")
        await one.until(lambda: one.payloads == [b"still here"])
        assert one.losses == []


async def test_full_queue_drops_qos_0_and_counts_it(peer: MakePeer) -> None:
    flood = [publish_packet(b"beat", b"%d" % number) for number in range(100)]
    flood.append(publish_packet(b"work", b"kept", mid=1))
    with RawBroker(flood) as broker:
        config = ConnectionConfig(
            host="127.0.0.1",
            port=broker.port,
            client_id="d-1",
            protocol=V311,
            queue_messages=20,
            receive_maximum=8,
        )
        one = await peer(config, "beat", connected=False)
        one.gate.clear()
        await asyncio.wait_for(one.session.wait_connected(), PATIENCE)
        await asyncio.sleep(0.1)
        one.gate.set()
        await one.until(lambda: b"kept" in one.payloads)
        dropped = one.session.statistics().dropped_qos0
        assert dropped + len(one.messages) == 101
        assert len(one.messages) >= 20


@pytest.mark.long
async def test_refused_connection_is_retried_until_the_broker_starts(
    embedded_broker: Callable[..., Embedded], peer: MakePeer
) -> None:
    broker = embedded_broker()
    broker.stop()
    one = await peer(broker.config("d-1", reconnect_cap=0.05), connected=False)
    await eventually(lambda: one.session.statistics().failed_connects >= 2)
    broker.start()
    await one.until(lambda: one.connects)
