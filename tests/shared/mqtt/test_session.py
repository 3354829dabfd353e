"""The asyncio session against real brokers."""

from __future__ import annotations

import asyncio
import dataclasses
import os
from collections.abc import Callable
from types import SimpleNamespace

import pytest
from fleetfed_testing.brokers import Embedded, FleetPki, Mosquitto, RunningBroker, free_port
from fleetfed_testing.mqtt_peer import MakePeer
from fleetfed_testing.proxies import Proxy
from fleetfed_testing.waiting import PATIENCE, eventually

from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.mqtt import session
from fleetfed.shared.mqtt.config import Protocol
from fleetfed.shared.mqtt.errors import PublishRejectedError, SessionLostError
from fleetfed.shared.mqtt.message import WillMessage
from fleetfed.shared.mqtt.reconnect import Backoff
from fleetfed.shared.mqtt.session import Session

WILL = WillMessage(topic="state/g-1", payload=b"lost", qos=1, retain=True)


@pytest.mark.long_cases
async def test_messages_are_delivered_to_the_handler_in_order(any_broker: RunningBroker, peer: MakePeer) -> None:
    one = await peer(any_broker.config("d-1"), "news/#")
    two = await peer(any_broker.config("d-2"))
    payloads = [b"%d" % number for number in range(50)]
    await asyncio.gather(*(two.session.publish("news/today", each) for each in payloads))
    await one.until(lambda: len(one.messages) == 50)
    assert one.payloads == payloads
    assert {topic for topic, _, _ in one.messages} == {"news/today"}
    assert one.connects == [False]
    assert one.session.statistics().version5


@pytest.mark.long
async def test_burst_of_500_messages_is_delivered_without_loss(any_broker: RunningBroker, peer: MakePeer) -> None:
    one = await peer(any_broker.config("d-1"), "burst")
    two = await peer(any_broker.config("d-2"))
    payloads = [os.urandom(8) + bytes(2000) for _ in range(500)]
    await asyncio.gather(*(two.session.publish("burst", each) for each in payloads))
    await one.until(lambda: len(one.messages) == 500)
    assert one.payloads == payloads
    assert two.session.statistics().published == 500


@pytest.mark.long_cases
async def test_retained_message_is_delivered_with_the_retain_flag(any_broker: RunningBroker, peer: MakePeer) -> None:
    one = await peer(any_broker.config("d-1"))
    await one.session.publish("plan", b"7", retain=True)
    two = await peer(any_broker.config("d-2"), "plan")
    await two.until(lambda: two.messages)
    assert two.messages == [("plan", b"7", True)]


@pytest.mark.long
async def test_messages_queued_while_offline_are_delivered_after_reconnect(
    any_broker: RunningBroker, peer: MakePeer, fleet_pki: FleetPki
) -> None:
    with Proxy(any_broker.port) as proxy:
        one = await peer(any_broker.config("d-1", port=proxy.port), "news")
        two = await peer(any_broker.config("d-2"))
        target, proxy.target = proxy.target, free_port()
        proxy.cut()
        await one.until(lambda: one.losses)
        for number in range(5):
            await two.session.publish("news", b"%d" % number)
        assert not one.session.connected
        with pytest.raises(SessionLostError):
            await one.session.publish("news", b"never")
        proxy.target = target
        await one.until(lambda: len(one.messages) == 5)
        assert one.payloads == [b"0", b"1", b"2", b"3", b"4"]
        assert one.connects == [False, True]


async def test_session_fails_over_to_the_next_node_when_one_stops(
    embedded_broker: Callable[..., Embedded], peer: MakePeer
) -> None:
    nodes = [embedded_broker(), embedded_broker()]
    others = tuple(f"127.0.0.1:{port}" for port in (nodes[0].port, nodes[1].port))
    one = await peer(nodes[0].config("d-1", port=free_port(), others=others), "news")
    first = one.session.config.port
    (here,) = [node for node in nodes if node.port == first]
    here.stop()
    await one.until(lambda: len(one.connects) == 2)
    assert one.session.config.port == next(node.port for node in nodes if node is not here)
    await one.session.publish("news", b"still here")
    await one.until(lambda: one.payloads == [b"still here"])


@pytest.mark.long
async def test_each_reconnect_reports_one_loss_and_one_connect_event(any_broker: RunningBroker, peer: MakePeer) -> None:
    with Proxy(any_broker.port) as proxy:
        one = await peer(any_broker.config("d-1", port=proxy.port), "plan")
        await one.session.publish("plan", b"1", retain=True)
        for count in (2, 3):
            proxy.cut()
            await one.until(lambda expected=count: len(one.connects) == expected)
        assert len(one.losses) == 2


@pytest.mark.long_cases
async def test_denied_publish_raises_with_the_brokers_reason(
    start_any_broker: Callable[..., RunningBroker], peer: MakePeer
) -> None:
    broker = start_any_broker(acl="pattern write own/%u/#\n")
    one = await peer(broker.config("d-1"))
    await one.session.publish("own/d-1/state", b"mine")
    with pytest.raises(PublishRejectedError) as caught:
        await one.session.publish("own/d-2/state", b"not mine")
    assert caught.value.code == 0x87
    assert caught.value.topic == "own/d-2/state"
    assert one.session.statistics().rejected == 1
    assert one.session.connected


@pytest.mark.long
async def test_client_missing_from_the_acl_recovers_after_it_is_added(
    mosquitto_broker: Callable[..., Mosquitto], peer: MakePeer
) -> None:
    cloud = "user cloud\ntopic write plan\n"
    broker = mosquitto_broker(acl=cloud)
    await (await peer(broker.config("cloud"))).session.publish("plan", b"7", retain=True)
    one = await peer(broker.config("g-1"), "plan", will=WILL, presence=b"ready", connected=False)
    await one.until(lambda: one.losses)
    assert "does not include g-1. Unless that identity was revoked, run" in one.session.trouble.cause
    broker.acl_file.write_text(cloud + "\nuser g-1\ntopic write state/g-1\ntopic read plan\n")
    broker.reload()
    await one.until(lambda: one.payloads == [b"7"])


@pytest.mark.long
@pytest.mark.parametrize("protocol", [Protocol.V5, Protocol.V311])
async def test_client_added_to_the_acl_between_subscribing_and_announcing_gets_the_retained_messages(
    mosquitto_broker: Callable[..., Mosquitto], peer: MakePeer, protocol: Protocol
) -> None:
    cloud = "pattern write open\nuser cloud\ntopic write plan\ntopic write news/+\n"
    broker = mosquitto_broker(acl=cloud)
    publisher = await peer(broker.config("cloud"))
    await publisher.session.publish("plan", b"7", retain=True)
    one = await peer(broker.config("g-1", protocol=protocol), "plan", "news/+", will=WILL)
    # Neither of these shows that the client is listed: one gets no answer, and anybody may write the other.
    await one.session.publish("state/g-1", b"early", qos=0)
    await one.session.publish("open", b"")
    broker.acl_file.write_text(cloud + "\nuser g-1\ntopic write state/g-1\ntopic read #\n")
    broker.reload()
    # A live message does not show that the broker has sent the retained ones.
    await publisher.session.publish("news/today", b"live")
    await one.until(lambda: one.payloads == [b"live"])
    one.session.retain("state/g-1", b"ready")
    await one.until(lambda: one.payloads == [b"live", b"7"])
    assert not one.losses


@pytest.mark.long_cases
@pytest.mark.parametrize("protocol", [Protocol.V5, Protocol.V311])
async def test_each_retained_message_arrives_once_after_the_first_presence_in_the_order_of_the_filters(
    any_broker: RunningBroker, peer: MakePeer, protocol: Protocol
) -> None:
    # These need two SUBSCRIBE packets.
    topics = [f"news/{number}" for number in range(10)]
    publisher = await peer(any_broker.config("cloud"))
    for topic in [*topics, "early", "late"]:
        await publisher.session.publish(topic, b"7", retain=True)
    one = await peer(any_broker.config("g-1", protocol=protocol), *topics, "answers/+", will=WILL)
    await one.session.subscribe(["early"])
    await publisher.session.publish("answers/first", b"")
    await one.until(lambda: one.messages)
    await one.session.publish("state/g-1", b"ready", retain=True)
    await one.session.subscribe(["late"])
    await one.until(lambda: one.messages[-1][0] == "late")
    await one.session.publish("state/g-1", b"busy", retain=True)
    await one.session.publish("answers/last", b"")
    await one.until(lambda: one.messages[-1][0] == "answers/last")
    assert [topic for topic, _, _ in one.messages] == ["answers/first", *topics, "early", "late", "answers/last"]


@pytest.mark.long_cases
@pytest.mark.parametrize("protocol", [Protocol.V5, Protocol.V311])
async def test_node_that_starts_before_the_presence_is_accepted_is_heard_live(
    any_broker: RunningBroker, peer: MakePeer, protocol: Protocol
) -> None:
    one = await peer(any_broker.config("g-1", protocol=protocol), "site/b/node", will=WILL)
    await (await peer(any_broker.config("cloud"))).session.publish("site/b/node", b"ready", retain=True)
    await one.until(lambda: one.messages)
    assert one.messages == [("site/b/node", b"ready", False)]


@pytest.mark.long_cases
async def test_backlog_that_delays_the_retained_messages_does_not_double_them(
    any_broker: RunningBroker, peer: MakePeer
) -> None:
    publisher = await peer(any_broker.config("cloud"))
    await publisher.session.publish("news/plan", b"7", retain=True)
    config = any_broker.config("g-1", receive_maximum=2)
    await (await peer(config, "news/today")).stop()
    for _ in range(10):
        await publisher.session.publish("news/today", b"queued")
    one = await peer(config, "news/plan", "news/today", will=WILL, connected=False)
    one.gate.clear()
    await one.until(lambda: one.connects)
    await one.session.publish("state/g-1", b"ready", retain=True)
    one.gate.set()
    await one.until(lambda: b"7" in one.payloads)
    await publisher.session.publish("news/today", b"end")
    await one.until(lambda: b"end" in one.payloads)
    assert one.payloads == [b"queued"] * 10 + [b"7", b"end"]


@pytest.mark.long
async def test_slow_handler_applies_backpressure_to_the_broker(any_broker: RunningBroker, peer: MakePeer) -> None:
    one = await peer(any_broker.config("d-1", receive_maximum=10), "work")
    two = await peer(any_broker.config("d-2"))
    one.gate.clear()
    payloads = [b"%d" % number for number in range(300)]
    await asyncio.gather(*(two.session.publish("work", each) for each in payloads))
    await asyncio.sleep(0.1)
    assert one.session.statistics().queue_messages_high <= 10
    one.gate.set()
    await one.until(lambda: len(one.messages) == 300)
    assert one.payloads == payloads
    # Mosquitto goes beyond the window that it was told once confirmations come in numbers.
    assert one.session.statistics().queue_messages_high <= 20
    assert one.session.statistics().pauses == 0


@pytest.mark.long_cases
async def test_connection_duration_excludes_handler_time_after_the_loss(
    any_broker: RunningBroker, peer: MakePeer, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 0.0
    monkeypatch.setattr(session, "time", SimpleNamespace(monotonic=lambda: now))
    with Proxy(any_broker.port) as proxy:
        one = await peer(any_broker.config("d-1", port=proxy.port), "work")
        lasted: list[float] = []
        monkeypatch.setattr(one.session._backoff, "connected_for", lambda seconds, **_: lasted.append(seconds))
        one.gate.clear()
        await one.session.publish("work", b"slow")
        await eventually(lambda: one.session.statistics().queue_messages)
        now = 5.0
        proxy.cut()
        await eventually(lambda: not one.session.connected)
        now = 100.0
        one.gate.set()
        await one.until(lambda: one.losses)
        assert lasted == [5.0]


@pytest.mark.long
async def test_handler_may_publish_while_its_window_is_full(any_broker: RunningBroker, peer: MakePeer) -> None:
    one = await peer(any_broker.config("d-1", receive_maximum=2), "work")
    two = await peer(any_broker.config("d-2"), "answer")
    one.on_each = lambda payload: one.session.publish("answer", payload)
    await asyncio.gather(*(two.session.publish("work", b"%d" % number) for number in range(100)))
    await two.until(lambda: len(two.messages) == 100)
    assert two.payloads == [b"%d" % number for number in range(100)]


@pytest.mark.long_cases
async def test_publish_order_is_preserved_across_qos_levels(any_broker: RunningBroker, peer: MakePeer) -> None:
    one = await peer(any_broker.config("d-1"))
    two = await peer(any_broker.config("d-2"), "work")
    payloads = [b"%d" % number for number in range(20)]
    await asyncio.gather(*(one.session.publish("work", each, qos=number % 2) for number, each in enumerate(payloads)))
    await two.until(lambda: len(two.messages) == len(payloads))
    assert two.payloads == payloads


@pytest.mark.long_cases
async def test_will_is_sent_unless_the_session_disconnects_gracefully(
    any_broker: RunningBroker, peer: MakePeer
) -> None:
    watcher = await peer(any_broker.config("d-9"), "state/+")
    with Proxy(any_broker.port) as proxy:
        one = await peer(
            any_broker.config("d-1", port=proxy.port, reconnect_cap=0.0),
            will=WillMessage(topic="state/d-1", payload=b"lost", retain=False, qos=1),
        )
        proxy.cut()
        await watcher.until(lambda: watcher.messages)
        assert watcher.messages == [("state/d-1", b"lost", False)]
        await one.until(lambda: len(one.connects) == 2)
        await one.session.say_goodbye(b"gone")
        await one.stop()
        await eventually(lambda: proxy.idle)
    # Cancelled by an error in another part of its program.
    two = await peer(
        any_broker.config("d-2"), will=WillMessage(topic="state/d-2", payload=b"died", retain=False, qos=1)
    )
    await two.stop()
    await watcher.until(lambda: b"died" in watcher.payloads)
    assert watcher.payloads == [b"lost", b"gone", b"died"]


@pytest.mark.long_cases
async def test_unhandled_message_is_redelivered_after_a_crash(any_broker: RunningBroker, peer: MakePeer) -> None:
    class Crash(Exception):
        pass

    async def crash(payload: bytes) -> None:
        raise Crash

    one = await peer(any_broker.config("d-1"), "work")
    two = await peer(any_broker.config("d-2"))
    one.on_each = crash
    await two.session.publish("work", b"precious")
    with pytest.raises(ExceptionGroup) as caught:
        await asyncio.wait_for(one.task, PATIENCE)
    assert caught.group_contains(Crash, depth=1)
    again = await peer(any_broker.config("d-1"), "work")
    await again.until(lambda: again.messages)
    assert again.payloads == [b"precious"]
    assert again.connects == [True]


@pytest.mark.long
@pytest.mark.needs("mosquitto")
async def test_broker_crash_fails_pending_publishes_without_resending_them(
    mosquitto_broker: Callable[..., Mosquitto], peer: MakePeer
) -> None:
    broker = mosquitto_broker(durable=True)
    one = await peer(broker.config("d-1"), "work")
    two = await peer(broker.config("d-2", max_inflight=4))
    broker.freeze()
    waiting = [asyncio.create_task(two.session.publish("work", b"ghost-%d" % number)) for number in range(10)]
    await asyncio.sleep(0.05)
    assert two.session.statistics().awaiting == 4
    broker.kill()
    results = await asyncio.wait_for(asyncio.gather(*waiting, return_exceptions=True), PATIENCE)
    assert all(isinstance(result, SessionLostError) for result in results)
    broker.start()
    await one.until(lambda: len(one.connects) == 2)
    await asyncio.wait_for(two.session.wait_connected(), PATIENCE)
    await two.session.publish("work", b"marker")
    await one.until(lambda: b"marker" in one.payloads)
    assert one.payloads == [b"marker"]


@pytest.mark.long
async def test_session_reconnects_and_delivers_after_broker_restart(any_broker: RunningBroker, peer: MakePeer) -> None:
    one = await peer(any_broker.config("d-1"), "work")
    await asyncio.to_thread(any_broker.restart)
    await one.until(lambda: len(one.connects) == 2)
    await one.session.publish("work", b"after")
    await one.until(lambda: one.messages)
    assert one.payloads == [b"after"]


@pytest.mark.long
async def test_subscription_changes_persist_across_reconnects(any_broker: RunningBroker, peer: MakePeer) -> None:
    with Proxy(any_broker.port) as proxy:
        one = await peer(any_broker.config("d-1", port=proxy.port), "a", "b")
        two = await peer(any_broker.config("d-2"))
        await one.session.subscribe(["c"] + [f"many/{number}" for number in range(20)])
        await one.session.unsubscribe(["a"])
        target, proxy.target = proxy.target, free_port()
        proxy.cut()
        await one.until(lambda: one.losses)
        with pytest.raises(SessionLostError):
            await one.session.unsubscribe(["b"])
        with pytest.raises(SessionLostError):
            await one.session.subscribe(["d"])
        proxy.target = target
        await one.until(lambda: len(one.connects) == 2)
        for topic in ("a", "b", "c", "d", "many/19"):
            await two.session.publish(topic, topic.encode())
        await one.until(lambda: b"many/19" in one.payloads)
        assert one.payloads == [b"c", b"d", b"many/19"]


@pytest.mark.long_cases
async def test_publish_order_is_preserved_with_a_small_inflight_window(
    any_broker: RunningBroker, peer: MakePeer
) -> None:
    one = await peer(any_broker.config("d-1", max_inflight=3), "work")
    payloads = [b"%d" % number for number in range(200)]
    await asyncio.gather(*(one.session.publish("work", each) for each in payloads))
    await one.until(lambda: len(one.messages) == 200)
    assert one.payloads == payloads


@pytest.mark.long_cases
async def test_missing_tls_key_raises_config_error_at_session_creation(
    any_broker: RunningBroker, fleet_pki: FleetPki
) -> None:
    config = any_broker.config("d-1")
    assert config.tls is not None
    broken = dataclasses.replace(
        config, tls=type(config.tls)(config.tls.ca, config.tls.cert, config.tls.key.with_name("no.key"))
    )
    with pytest.raises(ConfigError, match=r"no\.key"):
        Session(broken)


@pytest.mark.long_cases
async def test_session_with_gateway_certificate_publishes_and_receives(
    any_broker: RunningBroker, peer: MakePeer
) -> None:
    gateway = await peer(any_broker.config("g-1", MemberRole.GATEWAY), "work")
    await gateway.session.publish("work", b"x")
    await gateway.until(lambda: gateway.messages)


@pytest.mark.long_cases
async def test_qos_0_publish_returns_without_awaiting_acknowledgment(any_broker: RunningBroker, peer: MakePeer) -> None:
    one = await peer(any_broker.config("d-1"), "beat")
    await asyncio.gather(*(one.session.publish("beat", b"%d" % number, qos=0) for number in range(100)))
    await one.until(lambda: len(one.messages) == 100)
    assert one.session.statistics().awaiting == 0


@pytest.mark.long
async def test_refused_device_pauses_until_its_certificate_is_renewed(any_broker, peer, tmp_path, monkeypatch) -> None:
    refused = asyncio.Event()

    def pause_for_a_day(_: Backoff) -> float:
        refused.set()
        return 86_400

    monkeypatch.setattr(Backoff, "delay_after_refusal", pause_for_a_day)
    valid = any_broker.pki.client("d-1")
    foreign = dataclasses.replace(FleetPki(tmp_path / "foreign").client("d-1"), ca=valid.ca)
    device = await peer(any_broker.config("d-1", tls=foreign, is_metered=True), connected=False)
    await asyncio.wait_for(refused.wait(), PATIENCE)
    foreign.key.write_bytes(valid.key.read_bytes())
    foreign.cert.write_bytes(valid.cert.read_bytes())
    await asyncio.wait_for(device.session.wait_connected(), PATIENCE)
