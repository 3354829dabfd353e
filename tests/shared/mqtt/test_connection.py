"""One connection: its window, its keepalive, and the answers of brokers that misbehave."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from unittest import mock

import pytest
from fleetfed_testing.brokers import Mosquitto, RunningBroker
from fleetfed_testing.mqtt_peer import MakePeer
from fleetfed_testing.proxies import BreakingBroker, RawBroker, publish_packet
from fleetfed_testing.waiting import eventually

from fleetfed.shared.errors import LocalProtocolError
from fleetfed.shared.mqtt import diagnosis
from fleetfed.shared.mqtt.config import ConnectionConfig, Protocol
from fleetfed.shared.mqtt.connection import BrokerConnection, ConnectError
from fleetfed.shared.mqtt.errors import PublishRejectedError, SessionLostError
from fleetfed.shared.mqtt.meter import ByteMeter
from fleetfed.shared.mqtt.transport import Transport

V311 = Protocol.V311


@pytest.mark.slow
@pytest.mark.parametrize("others", [65_534, 65_535])
async def test_reused_packet_identifier_does_not_acknowledge_an_earlier_message(peer: MakePeer, others: int) -> None:
    with RawBroker([], confirms=False) as broker:
        one = await peer(ConnectionConfig(host="127.0.0.1", port=broker.port, client_id="d-1", protocol=V311))
        waiting = [asyncio.create_task(one.session.publish("work", b"1"))]
        await eventually(lambda: one.session.statistics().awaiting == 1)
        # paho numbers messages of QoS 0, too. The last of them, or the next message, gets the first one's number.
        for _ in range(others):
            await one.session.publish("beat", b"", qos=0)
        waiting.append(asyncio.create_task(one.session.publish("work", b"2")))
        await eventually(lambda: one.losses or one.session.statistics().awaiting == 2)
        await one.stop()
        assert all(
            isinstance(each, SessionLostError) for each in await asyncio.gather(*waiting, return_exceptions=True)
        )


async def test_dead_connection_is_detected_when_the_broker_disables_keepalive(peer: MakePeer) -> None:
    # It closes at the first ping, and says with its CONNACK that it expects none (Server Keep Alive 0).
    with BreakingBroker(b"\x20\x06\x00\x00\x03\x13\x00\x00") as broker:
        one = await peer(ConnectionConfig(host="127.0.0.1", port=broker.port, client_id="d-1", keepalive=1))
        await one.until(lambda: one.losses)


async def test_acknowledgment_of_the_wrong_packet_type_fails_the_publish(peer: MakePeer) -> None:
    with RawBroker([]) as broker:
        broker.confirmation = b"\xb0\x02"
        one = await peer(ConnectionConfig(host="127.0.0.1", port=broker.port, client_id="d-1", protocol=V311))
        with pytest.raises(PublishRejectedError):
            await one.session.publish("work", b"1")


async def test_non_utf8_topic_is_acknowledged_and_counted_as_malformed(peer: MakePeer) -> None:
    with RawBroker([publish_packet(b"\xff\xfe", b"?", mid=1), publish_packet(b"work", b"fine", mid=2)]) as broker:
        config = ConnectionConfig(host="127.0.0.1", port=broker.port, client_id="d-1", protocol=V311)
        one = await peer(config, "work")
        await one.until(lambda: one.messages)
        assert one.session.statistics().malformed == 1
        await eventually(lambda: broker.confirmed == 2)


async def test_canceled_publish_keeps_its_slot_in_the_inflight_window(peer: MakePeer) -> None:
    with RawBroker([], confirms=False) as broker:
        config = ConnectionConfig(host="127.0.0.1", port=broker.port, client_id="d-1", protocol=V311, max_inflight=2)
        one = await peer(config)
        tasks = [asyncio.create_task(one.session.publish("work", b"x")) for _ in range(4)]
        await eventually(lambda: one.session.statistics().awaiting == 2)
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        assert one.session.statistics().awaiting == 2
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(one.session.publish("work", b"y"), 0.05)


@pytest.mark.long
async def test_connection_to_unresponsive_server_times_out_and_is_retried(peer: MakePeer) -> None:
    with RawBroker([], silent=True) as broker:
        config = ConnectionConfig(
            host="127.0.0.1", port=broker.port, client_id="d-1", connect_timeout=0.1, reconnect_cap=0.01
        )
        one = await peer(config, connected=False)
        await eventually(lambda: broker.accepted >= 3)
        await one.stop()
        assert one.session.statistics().failed_connects >= 2


@pytest.mark.long_cases
async def test_reconnect_timeout_triggers_no_protocol_fallback_or_diagnosis(
    any_broker: RunningBroker, peer: MakePeer, monkeypatch: pytest.MonkeyPatch
) -> None:
    one = await peer(any_broker.config("d-1"))
    versions, probes = [], []

    async def time_out(transport: Transport) -> None:
        versions.append(transport.client.protocol)
        raise TimeoutError

    monkeypatch.setattr(Transport, "open", time_out)
    monkeypatch.setattr(diagnosis, "try_each_step", lambda *_, **__: probes.append(1))
    one.session._backoff._cap = 1000.0
    monkeypatch.setattr(one.session._backoff, "delay", lambda _: 0.0)
    one.session._connection.abort("the broker restarted")
    await eventually(lambda: len(versions) >= 2)
    assert (set(versions), probes) == ({5}, [])
    assert one.session._backoff.bound == 1000.0


@pytest.mark.long_cases
async def test_connack_timeout_is_extended_after_the_tls_handshake(
    any_broker: RunningBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Transport, "open", mock.AsyncMock())
    monkeypatch.setattr(asyncio, "wait", wait := mock.AsyncMock())
    config, ignore = any_broker.config("d-1"), mock.Mock()
    connection = BrokerConnection(
        config, version5=True, will=None, meter=ByteMeter(), on_message=ignore, on_malformed=ignore
    )
    with pytest.raises(ConnectError) as caught:
        await connection.open()
    assert wait.call_args.kwargs["timeout"] == 6 * config.connect_timeout
    # Only a broker that closes the connection may lack MQTT 5.
    assert (caught.value.timed_out, caught.value.closed) == (True, False)


@pytest.mark.long
@pytest.mark.needs("mosquitto")
async def test_frozen_broker_is_detected_by_keepalive(
    mosquitto_broker: Callable[..., Mosquitto], peer: MakePeer
) -> None:
    broker = mosquitto_broker()
    one = await peer(broker.config("d-1", keepalive=1, connect_timeout=1.0))
    broker.freeze()
    await one.until(lambda: one.losses)
    broker.thaw()
    await one.until(lambda: len(one.connects) == 2)


@pytest.mark.long_cases
async def test_oversized_message_or_invalid_topic_is_rejected_locally(
    any_broker: RunningBroker, peer: MakePeer
) -> None:
    one = await peer(any_broker.config("d-1"), "work")
    with pytest.raises(PublishRejectedError) as caught:
        await one.session.publish("work", bytes(300_000))
    assert caught.value.code == 0x95
    for topic in ("work/#", "", "\ud800"):
        with pytest.raises(LocalProtocolError):
            await one.session.publish(topic, b"")
    await one.session.publish("work", b"fine")
    await one.until(lambda: one.messages)
    assert one.losses == []


@pytest.mark.long_cases
async def test_publish_on_an_aborted_connection_raises_session_lost(any_broker: RunningBroker, peer: MakePeer) -> None:
    one = await peer(any_broker.config("d-1"))
    one.session._connection.abort("cut")
    for qos in (0, 1):
        with pytest.raises(SessionLostError):
            await one.session.publish("work", b"", qos=qos)
