"""Covers behavior that clients rely on, with the same expectations of the embedded broker and of Mosquitto.

Everything goes over TLS with client certificates; each probe has topics and clients of its own.
"""

from __future__ import annotations

import itertools

import pytest
from fleetfed_testing.mqtt.packets import (
    PubAck,
    Publish,
    WillMessage,
)
from fleetfed_testing.mqtt.properties import Property

from tests.broker.conftest import Running

V3, V5 = 4, 5
_numbers = itertools.count(1)


@pytest.fixture
def topic() -> str:
    return f"probe/{next(_numbers)}"


@pytest.fixture
def name() -> str:
    return f"c{next(_numbers)}"


@pytest.fixture
def other() -> str:
    return f"c{next(_numbers)}"


# ---------------------------------------------------------------------------------------------- MQTT 3.1.1


@pytest.mark.long_cases
@pytest.mark.parametrize("version", [V3, V5])
@pytest.mark.parametrize("qos", [0, 1])
async def test_a_message_arrives_once_with_its_qos(
    probed: Running, topic: str, name: str, version: int, qos: int
) -> None:
    client = await probed.client(name, version=version)
    assert await client.subscribe(topic) == (1,)
    assert await client.publish(topic, b"payload", qos=qos) == 0
    message = await client.message()
    assert (message.topic, message.payload, message.qos, message.retain) == (topic, b"payload", qos, False)
    assert await client.waiting() == []
    await client.disconnect()


async def test_delivery_uses_the_lower_of_publish_and_subscription_qos(probed: Running, topic: str, name: str) -> None:
    client = await probed.client(name)
    await client.subscribe(topic, qos=0)
    await client.publish(topic, qos=1)
    assert (await client.message()).qos == 0
    await client.disconnect()


@pytest.mark.long_cases
async def test_retained_message_is_stored_replaced_and_cleared(
    probed: Running, topic: str, name: str, other: str
) -> None:
    publisher = await probed.client(name)
    await publisher.publish(topic, b"one", retain=True)
    await publisher.publish(topic, b"two", retain=True)
    late = await probed.client(other)
    await late.subscribe(topic)
    message = await late.message()
    assert (message.payload, message.retain) == (b"two", True)
    await publisher.publish(topic, b"", retain=True)
    assert (await late.message()).payload == b""
    await late.unsubscribe(topic)
    await late.subscribe(topic)
    assert await late.waiting() == []
    await late.disconnect()
    await publisher.disconnect()


async def test_live_delivery_of_a_retained_message_clears_the_retain_flag(
    probed: Running, topic: str, name: str
) -> None:
    client = await probed.client(name)
    await client.subscribe(topic)
    await client.publish(topic, b"now", retain=True)
    assert not (await client.message()).retain
    await client.publish(topic, b"", retain=True)
    await client.disconnect()


@pytest.mark.long_cases
async def test_client_without_subscriptions_receives_no_messages(
    probed: Running, topic: str, name: str, other: str
) -> None:
    publisher = await probed.client(name)
    await publisher.publish(topic, b"kept", retain=True)
    watcher = await probed.client(name + "-w")
    await watcher.subscribe("#")
    silent = await probed.client(other)
    await publisher.publish(topic, b"live")
    assert await silent.waiting() == []
    await publisher.publish(topic, b"", retain=True)
    for client in (silent, watcher, publisher):
        await client.disconnect()


@pytest.mark.parametrize("count", [100, 1500])
@pytest.mark.long
async def test_messages_are_queued_for_an_offline_persistent_session(
    probed: Running, topic: str, name: str, other: str, count: int
) -> None:
    sleeper = await probed.client(name, clean=False)
    await sleeper.subscribe(topic)
    await sleeper.disconnect()
    publisher = await probed.client(other)
    for number in range(count):
        await publisher.send(Publish(topic=topic, payload=b"%d" % number, qos=1, packet_id=number % 60_000 + 1))
    for _ in range(count):
        await publisher.expect(PubAck)
    await publisher.publish(topic, b"qos 0 does not wait", qos=0)
    sleeper = await probed.client(name, clean=False)
    assert sleeper.connack is not None
    assert sleeper.connack.session_present
    payloads = [message.payload for message in await sleeper.messages(count)]
    assert payloads == [b"%d" % number for number in range(count)]
    assert await sleeper.waiting() == []
    await sleeper.disconnect()
    await (await probed.client(name)).disconnect()
    await publisher.disconnect()


@pytest.mark.long_cases
@pytest.mark.parametrize("version", [V3, V5])
async def test_unacknowledged_messages_are_redelivered_after_reconnect(
    probed: Running, topic: str, name: str, other: str, version: int
) -> None:
    properties = {Property.SESSION_EXPIRY: 60} if version == V5 else {}
    taker = await probed.client(name, clean=False, version=version, properties=properties)
    await taker.subscribe(topic)
    publisher = await probed.client(other)
    for number in range(5):
        await publisher.publish(topic, b"%d" % number)
    first = await taker.messages(5, ack=False)
    assert not any(message.dup for message in first)
    taker.abort()
    taker = await probed.client(name, clean=False, version=version, properties=properties)
    again = await taker.messages(5)
    assert [(message.payload, message.dup) for message in again] == [(b"%d" % number, True) for number in range(5)]
    assert [message.packet_id for message in again] == [message.packet_id for message in first]
    await taker.ping()
    await taker.disconnect()
    taker = await probed.client(name, clean=False, version=version, properties=properties)
    assert await taker.waiting() == []
    await taker.disconnect()
    await publisher.disconnect()


async def test_the_will_is_sent_when_the_connection_breaks(probed: Running, topic: str, name: str, other: str) -> None:
    watcher = await probed.client(other)
    await watcher.subscribe(topic)
    dying = await probed.client(name, will=WillMessage(topic=topic, payload=b"lost", qos=1, retain=True))
    dying.abort()
    assert (await watcher.message()).payload == b"lost"
    await watcher.unsubscribe(topic)
    await watcher.subscribe(topic)
    assert (await watcher.message()).retain
    await watcher.publish(topic, b"", retain=True)
    await watcher.disconnect()


@pytest.mark.long_cases
async def test_will_is_not_sent_after_a_clean_disconnect(probed: Running, topic: str, name: str, other: str) -> None:
    watcher = await probed.client(other)
    await watcher.subscribe(topic)
    leaving = await probed.client(name, will=WillMessage(topic=topic, payload=b"lost", qos=1))
    await leaving.disconnect()
    assert await watcher.waiting() == []
    await watcher.disconnect()


@pytest.mark.long_cases
async def test_session_takeover_closes_the_old_connection_and_sends_its_will(
    probed: Running, topic: str, name: str, other: str
) -> None:
    watcher = await probed.client(other)
    await watcher.subscribe(topic)
    old = await probed.client(name, will=WillMessage(topic=topic, payload=b"taken", qos=1))
    new = await probed.client(name)
    await old.closed()
    assert (await watcher.message()).payload == b"taken"
    await new.ping()
    await new.disconnect()
    await watcher.disconnect()


@pytest.mark.long
async def test_wildcard_subscription_receives_thousands_of_retained_messages(
    probed: Running, topic: str, name: str, other: str
) -> None:
    count = 3000
    publisher = await probed.client(name)
    packets = [
        Publish(topic=f"{topic}/{number}", payload=b"%d" % number, qos=1, retain=True, packet_id=number + 1)
        for number in range(count)
    ]
    for start in range(0, count, 20):
        await publisher.send(*packets[start : start + 20])
        for _ in packets[start : start + 20]:
            await publisher.expect(PubAck)
    taker = await probed.client(other)
    await taker.subscribe(f"{topic}/+")
    found = {message.topic for message in await taker.messages(count)}
    assert len(found) == count
    await publisher.send(*(Publish(topic=packet.topic, payload=b"", retain=True) for packet in packets))
    await publisher.disconnect()
    await taker.disconnect()


@pytest.mark.long_cases
async def test_overlapping_subscriptions_deliver_at_most_one_copy_each(probed: Running, topic: str, name: str) -> None:
    """MQTT 3.1.1 section 3.3.5: Mosquitto sends one copy in total, and since 2.1 one per subscription."""
    client = await probed.client(name)
    await client.subscribe(f"{topic}/+", qos=0)
    await client.subscribe(f"{topic}/#", qos=1)
    await client.publish(f"{topic}/a", qos=1)
    assert len(await client.waiting()) in ((1,) if probed.kind == "embedded" else (1, 2))
    await client.disconnect()


@pytest.mark.long_cases
async def test_multi_level_wildcard_matches_the_parent_but_not_system_topics(
    probed: Running, topic: str, name: str
) -> None:
    client = await probed.client(name)
    await client.subscribe(f"{topic}/#")
    await client.publish(topic, b"parent")
    assert (await client.message()).payload == b"parent"
    await client.unsubscribe(f"{topic}/#")
    await client.subscribe("#", "+/broker/uptime")
    assert not [message for message in await client.waiting() if message.topic.startswith("$")]
    await client.disconnect()


@pytest.mark.long_cases
async def test_client_receives_no_messages_after_unsubscribing(probed: Running, topic: str, name: str) -> None:
    client = await probed.client(name)
    await client.subscribe(topic)
    await client.unsubscribe(topic)
    await client.publish(topic)
    assert await client.waiting() == []
    await client.disconnect()


@pytest.mark.long_cases
async def test_clean_session_discards_previous_subscriptions(probed: Running, topic: str, name: str) -> None:
    client = await probed.client(name, clean=False)
    await client.subscribe(topic)
    await client.disconnect()
    client = await probed.client(name, clean=True)
    assert client.connack is not None
    assert not client.connack.session_present
    await client.publish(topic)
    assert await client.waiting() == []
    await client.disconnect()


async def test_one_mebibyte_message_is_delivered_intact(probed: Running, topic: str, name: str) -> None:
    client = await probed.client(name)
    await client.subscribe(topic)
    payload = bytes(range(256)) * 4096
    await client.publish(topic, payload)
    assert (await client.message()).payload == payload
    await client.disconnect()


@pytest.mark.long_cases
@pytest.mark.parametrize("version", [V3, V5])
async def test_a_packet_over_the_limit_ends_the_connection(
    probed: Running, topic: str, name: str, version: int
) -> None:
    client = await probed.client(name, version=version)
    # Only the header is sent: the broker must not wait for the rest.
    client.writer.write(b"\x30\xff\xff\xff\x7f")
    code = await client.closed()
    if version == V5 and probed.kind == "embedded":
        assert code == 0x95
    client.abort()


@pytest.mark.slow
async def test_keepalive_timeout_disconnects_the_client_and_sends_its_will(
    probed: Running, topic: str, name: str, other: str
) -> None:
    watcher = await probed.client(other)
    await watcher.subscribe(topic)
    await probed.client(name, keepalive=2, will=WillMessage(topic=topic, payload=b"lost", qos=1))
    # Mosquitto needs up to nine seconds for this.
    assert (await watcher.message()).payload == b"lost"
    await watcher.disconnect()


# ---------------------------------------------------------------------------------------------- MQTT 5


async def test_connack_reports_the_maximum_packet_size(probed: Running, name: str) -> None:
    client = await probed.client(name, version=V5)
    assert client.connack is not None
    assert client.connack.properties[Property.MAXIMUM_PACKET_SIZE] == 2 * 2**20
    await client.disconnect()


@pytest.mark.long_cases
async def test_session_persists_only_with_a_nonzero_expiry_interval(probed: Running, topic: str, name: str) -> None:
    client = await probed.client(name, version=V5, properties={Property.SESSION_EXPIRY: 60})
    await client.subscribe(topic)
    await client.disconnect()
    client = await probed.client(name, version=V5, clean=False, properties={Property.SESSION_EXPIRY: 60})
    assert client.connack is not None
    assert client.connack.session_present
    await client.disconnect()
    client = await probed.client(name, version=V5, clean=False)
    await client.disconnect()
    # A session without an expiry ends with the connection.
    client = await probed.client(name, version=V5, clean=False)
    assert client.connack is not None
    assert not client.connack.session_present
    await client.disconnect()


@pytest.mark.long_cases
async def test_message_above_the_client_maximum_packet_size_is_dropped(
    probed: Running, topic: str, name: str, other: str
) -> None:
    client = await probed.client(name, version=V5, properties={Property.MAXIMUM_PACKET_SIZE: 1000})
    await client.subscribe(topic)
    publisher = await probed.client(other, version=V5)
    await publisher.publish(topic, bytes(2000))
    await publisher.publish(topic, b"small")
    assert [bytes(message.payload) for message in await client.waiting()] == [b"small"]
    await client.disconnect()
    await publisher.disconnect()


@pytest.mark.long_cases
async def test_receive_maximum_limits_inflight_messages(probed: Running, topic: str, name: str, other: str) -> None:
    client = await probed.client(name, version=V5, properties={Property.RECEIVE_MAXIMUM: 3})
    await client.subscribe(topic)
    publisher = await probed.client(other, version=V5)
    for number in range(10):
        await publisher.publish(topic, b"%d" % number)
    first = await client.waiting()
    assert [bytes(message.payload) for message in first] == [b"0", b"1", b"2"]
    await client.send(*(PubAck(packet_id=message.packet_id) for message in first))
    rest = await client.messages(7)
    assert [bytes(message.payload) for message in rest] == [b"%d" % number for number in range(3, 10)]
    await client.disconnect()
    await publisher.disconnect()


async def test_disconnect_with_will_reason_code_publishes_the_will(
    probed: Running, topic: str, name: str, other: str
) -> None:
    watcher = await probed.client(other)
    await watcher.subscribe(topic)
    leaving = await probed.client(name, version=V5, will=WillMessage(topic=topic, payload=b"lost", qos=1))
    await leaving.disconnect(code=4)
    assert (await watcher.message()).payload == b"lost"
    await watcher.disconnect()


@pytest.mark.long_cases
async def test_unsubscribing_an_unknown_filter_returns_no_subscription_existed(
    probed: Running, topic: str, name: str
) -> None:
    client = await probed.client(name, version=V5)
    assert await client.unsubscribe(topic) == (0x11,)
    await client.disconnect()


# ---------------------------------------------------------------------------------------------- identity


@pytest.mark.long_cases
async def test_another_device_cannot_steal_a_session(probed: Running, topic: str, name: str, other: str) -> None:
    victim = await probed.client(name, clean=False)
    await victim.subscribe(topic)
    await victim.disconnect()
    publisher = await probed.client(other)
    await publisher.publish(topic, b"command")
    thief = await type(victim).connect(probed.port, name, tls=probed.tls(other + "-t"), clean=False)
    assert thief.connack is not None
    assert not thief.connack.session_present
    assert await thief.waiting() == []
    victim = await probed.client(name, clean=False)
    assert (await victim.message()).payload == b"command"
    for client in (thief, victim, publisher):
        await client.disconnect()
