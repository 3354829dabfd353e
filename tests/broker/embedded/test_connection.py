"""Covers what the embedded broker rejects. `tests/broker/test_probes.py` covers what it shares with Mosquitto."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from fleetfed_testing.brokers import Embedded
from fleetfed_testing.mqtt.packets import V5, WillMessage

from fleetfed.broker.config import BrokerLimits
from fleetfed.shared.mqtt.reasons import ReasonCode
from tests.broker.rawclient import RawClient


@pytest.mark.parametrize(
    ("packet", "reason"),
    [
        pytest.param("30 02 0005", ReasonCode.MALFORMED_PACKET, id="truncated"),
        pytest.param("30 ffffffff", ReasonCode.MALFORMED_PACKET, id="endless length"),
        pytest.param("30 04 0001ff 00", ReasonCode.MALFORMED_PACKET, id="not UTF-8"),
        pytest.param("30 04 000123 00", ReasonCode.MALFORMED_PACKET, id="wildcard"),
        pytest.param("34 06 000161 0001 00", ReasonCode.QOS_NOT_SUPPORTED, id="QoS 2"),
        pytest.param("10 00", ReasonCode.PROTOCOL_ERROR, id="second CONNECT"),
    ],
)
async def test_an_invalid_packet_disconnects_its_sender_and_publishes_the_will(
    embedded_broker: Callable[..., Embedded], packet: str, reason: ReasonCode
) -> None:
    port = embedded_broker(tls=False).port
    watcher = await RawClient.connect(port, "watcher")
    await watcher.subscribe("#")
    sender = await RawClient.connect(port, "sender", version=V5, will=WillMessage(topic="state", payload=b"lost"))
    sender.writer.write(bytes.fromhex(packet))
    assert await sender.closed() == reason
    assert (await watcher.message()).payload == b"lost"


async def test_a_packet_before_connect_closes_the_connection(
    embedded_broker: Callable[..., Embedded], caplog: pytest.LogCaptureFixture
) -> None:
    client = await RawClient.open(embedded_broker(tls=False).port)
    await client.publish("a", qos=0)
    await client.closed()
    assert "expected CONNECT" in caplog.text


async def test_a_full_queue_drops_new_messages_with_a_warning(
    embedded_broker: Callable[..., Embedded], caplog: pytest.LogCaptureFixture
) -> None:
    port = embedded_broker(tls=False, limits=BrokerLimits(max_inflight=1, max_queued_messages=1)).port
    client = await RawClient.connect(port, "slow")
    await client.subscribe("a")
    for payload in (b"in flight", b"queued", b"dropped"):
        await client.publish("a", payload)
    assert [message.payload for message in await client.messages(2)] == [b"in flight", b"queued"]
    assert await client.waiting() == []
    assert "the queue of slow is full" in caplog.text
