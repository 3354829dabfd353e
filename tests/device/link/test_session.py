"""The device's session against real brokers; `tests/shared/mqtt` tests what it shares with the other roles."""

from __future__ import annotations

import dataclasses
import queue
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

import pytest
from fleetfed_testing.brokers import Mosquitto, RunningBroker, free_port
from fleetfed_testing.proxies import Proxy, RawBroker
from fleetfed_testing.waiting import PATIENCE, wait_until

from fleetfed.device.link.session import (
    ConnectFailed,
    ConnectionLost,
    ConnectionOpened,
    DeviceSession,
    Event,
    PublishDone,
    ReceivedMessage,
)
from fleetfed.shared.errors import ConfigError, LocalProtocolError
from fleetfed.shared.mqtt.config import ConnectionConfig, Protocol
from fleetfed.shared.mqtt.message import WillMessage
from fleetfed.shared.mqtt.tls import TlsFiles

E = TypeVar("E")
WILL = WillMessage(topic="state/d-1", payload=b"lost", retain=False, qos=1)


class Device:
    """A session and its inbox."""

    def __init__(self, config: ConnectionConfig, *subscriptions: str, will: WillMessage | None = None) -> None:
        self.inbox: queue.Queue[Event] = queue.Queue()
        self.session = DeviceSession(config, events=self.inbox, subscriptions=subscriptions, will=will)
        self.session.start()

    def get(self, kind: type[E], *, ack: bool = True) -> E:
        """The next event, which must be of ``kind``."""
        event = self.inbox.get(timeout=PATIENCE)
        # A session may have tried to connect while there was no broker.
        while kind is ConnectionOpened and isinstance(event, ConnectFailed):
            event = self.inbox.get(timeout=PATIENCE)
        assert isinstance(event, kind), event
        if ack and isinstance(event, ReceivedMessage):
            self.session.ack()
        return event

    def collect(self, count: int, *, ack: bool = True) -> list[bytes]:
        """Payloads of the next ``count`` messages; other events are passed over."""
        payloads: list[bytes] = []
        while len(payloads) < count:
            event = self.inbox.get(timeout=PATIENCE)
            if isinstance(event, ReceivedMessage):
                payloads.append(event.payload)
                if ack:
                    self.session.ack()
        return payloads

    def confirmed(self, token: int) -> int | None:
        """Wait for the end of ``token``; returns the code."""
        while True:
            event = self.inbox.get(timeout=PATIENCE)
            if isinstance(event, PublishDone) and event.token == token:
                return event.rejected_code


MakeDevice = Callable[..., Device]


@pytest.fixture
def device() -> Iterator[MakeDevice]:
    """Starts sessions and closes them; no thread may be left."""
    made: list[Device] = []

    def start(config: ConnectionConfig, *subscriptions: str, connected: bool = True, **options: Any) -> Device:
        made.append(Device(config, *subscriptions, **options))
        if connected:
            made[-1].get(ConnectionOpened)
        return made[-1]

    yield start
    for each in made:
        each.session.close()
    # A blocking attempt to connect cannot be cancelled. Its daemon thread ends by itself.
    assert {each.name for each in threading.enumerate() if each.name.startswith("mqtt-")} <= {"mqtt-connect"}


@pytest.mark.long_cases
def test_published_message_is_acknowledged_delivered_and_retained(
    any_broker: RunningBroker, device: MakeDevice
) -> None:
    one = device(any_broker.config("d-1"), "news/#", connected=False)
    one.get(ConnectionOpened)
    token = one.session.publish("news/today", b"hello", retain=True)
    events = [one.inbox.get(timeout=PATIENCE) for _ in range(2)]
    assert PublishDone(token) in events
    received = next(event for event in events if isinstance(event, ReceivedMessage))
    assert (received.topic, received.payload, received.retained) == ("news/today", b"hello", False)
    two = device(any_broker.config("d-2"), "news/#")
    assert two.get(ReceivedMessage).retained
    assert one.session.statistics().version5


@pytest.mark.long
def test_burst_loses_nothing_and_keeps_order(any_broker: RunningBroker, device: MakeDevice) -> None:
    one = device(any_broker.config("d-1", receive_maximum=8), "burst")
    two = device(any_broker.config("d-2"))
    payloads = [b"%d" % number + bytes(1000) for number in range(500)]
    tokens = [two.session.publish("burst", each) for each in payloads]
    assert one.collect(500) == payloads
    assert [two.get(PublishDone) for _ in tokens] == [PublishDone(token) for token in tokens]


@pytest.mark.long_cases
def test_qos_0_publish_completes_once_sent(any_broker: RunningBroker, device: MakeDevice) -> None:
    one = device(any_broker.config("d-1"))
    assert one.confirmed(one.session.publish("beat", b"1", qos=0)) is None


@pytest.mark.long_cases
def test_messages_queued_while_offline_arrive_after_reconnect(any_broker: RunningBroker, device: MakeDevice) -> None:
    with Proxy(any_broker.port) as proxy:
        one = device(any_broker.config("d-1", port=proxy.port), "news", "dropped")
        two = device(any_broker.config("d-2"))
        target, proxy.target = proxy.target, free_port()
        proxy.cut()
        one.get(ConnectionLost)
        lost = one.session.publish("news", b"never")
        one.session.unsubscribe("dropped")
        one.session.subscribe("added")
        for number in range(5):
            assert two.confirmed(two.session.publish("news", b"%d" % number)) is None
        proxy.target = target
        one.get(ConnectionOpened)
        assert one.collect(5) == [b"0", b"1", b"2", b"3", b"4"]
        for topic in ("dropped", "added"):
            two.confirmed(two.session.publish(topic, topic.encode()))
        assert one.collect(1) == [b"added"]
        assert one.session.statistics().lost == 1
        assert one.confirmed(one.session.publish("other", b"")) is None
        assert lost not in {each.token for each in list(one.inbox.queue) if isinstance(each, PublishDone)}


@pytest.mark.long
def test_unacknowledged_message_is_redelivered_after_reconnect(any_broker: RunningBroker, device: MakeDevice) -> None:
    with Proxy(any_broker.port) as proxy:
        one = device(any_broker.config("d-1", port=proxy.port), "work")
        two = device(any_broker.config("d-2"))
        two.session.publish("work", b"precious")
        one.get(ReceivedMessage, ack=False)
        proxy.cut()
        wait_until(lambda: not one.session.statistics().connected)
        # This is too late: the broker does not hear of it.
        one.session.ack()
        one.get(ConnectionLost)
        one.get(ConnectionOpened)
        assert one.get(ReceivedMessage).payload == b"precious"
        two.session.publish("work", b"next")
        assert one.get(ReceivedMessage).payload == b"next"


@pytest.mark.long
def test_slow_consumer_applies_backpressure_to_the_broker(any_broker: RunningBroker, device: MakeDevice) -> None:
    one = device(any_broker.config("d-1", receive_maximum=8), "work")
    two = device(any_broker.config("d-2"))
    for number in range(200):
        two.session.publish("work", b"%d" % number)
    for _ in range(200):
        two.get(PublishDone)
    time.sleep(0.1)
    assert one.inbox.qsize() == 1
    assert one.session.statistics().queue_messages == 8
    assert one.collect(200) == [b"%d" % number for number in range(200)]


@pytest.mark.long_cases
def test_denied_publish_reports_the_brokers_reason(
    start_any_broker: Callable[..., RunningBroker], device: MakeDevice
) -> None:
    broker = start_any_broker(acl="pattern write own/%u/#\n")
    one = device(broker.config("d-1"))
    assert one.confirmed(one.session.publish("own/d-1/state", b"mine")) is None
    assert one.confirmed(one.session.publish("own/d-2/state", b"not mine")) == 0x87
    assert one.confirmed(one.session.publish("own/d-1/state", bytes(300_000))) == 0x95
    assert one.session.statistics().rejected == 2


@pytest.mark.long
def test_connection_loss_sends_the_will_and_close_sends_the_goodbye(
    any_broker: RunningBroker, device: MakeDevice
) -> None:
    watcher = device(any_broker.config("d-9"), "state/+")
    with Proxy(any_broker.port) as proxy:
        one = device(any_broker.config("d-1", port=proxy.port), will=WILL)
        proxy.cut()
        assert watcher.collect(1) == [b"lost"]
        one.get(ConnectionLost)
        one.get(ConnectionOpened)
        one.session.close(b"gone")
        assert watcher.collect(1) == [b"gone"]
        wait_until(lambda: proxy.idle)
    watcher.session.publish("state/d-9", b"marker")
    assert watcher.collect(1) == [b"marker"]


@pytest.mark.long_cases
def test_close_without_a_goodbye_message_triggers_the_will(any_broker: RunningBroker, device: MakeDevice) -> None:
    watcher = device(any_broker.config("d-9"), "state/+")
    device(any_broker.config("d-1"), will=WILL).session.close()
    assert watcher.collect(1) == [b"lost"]


@pytest.mark.long
@pytest.mark.needs("mosquitto")
def test_publishes_pending_at_a_broker_kill_count_as_lost_and_are_not_resent(
    mosquitto_broker: Callable[..., Mosquitto], device: MakeDevice
) -> None:
    broker = mosquitto_broker(durable=True)
    one = device(broker.config("d-1"), "work")
    two = device(broker.config("d-2", max_inflight=4))
    broker.freeze()
    for number in range(10):
        two.session.publish("work", b"ghost-%d" % number)
    time.sleep(0.05)
    broker.kill()
    two.get(ConnectionLost)
    broker.start()
    two.get(ConnectionOpened)
    one.get(ConnectionLost)
    one.get(ConnectionOpened)
    two.session.publish("work", b"marker")
    assert one.collect(1) == [b"marker"]
    assert two.session.statistics().lost == 10


@pytest.mark.long
def test_session_reconnects_and_receives_after_a_broker_restart(any_broker: RunningBroker, device: MakeDevice) -> None:
    one = device(any_broker.config("d-1"), "work")
    any_broker.restart()
    one.get(ConnectionLost)
    one.get(ConnectionOpened)
    one.session.publish("work", b"after")
    assert one.collect(1) == [b"after"]


@pytest.mark.slow
@pytest.mark.smoke
def test_idle_connection_costs_a_ping_per_keepalive(any_broker: RunningBroker, device: MakeDevice) -> None:
    one = device(any_broker.config("d-1", keepalive=1), "work")
    time.sleep(0.3)
    before = one.session.meter.snapshot()
    time.sleep(3)
    cost = one.session.meter.snapshot() - before
    # 24 bytes of TLS record each way per ping; a check may fall just inside or outside.
    assert 2 * 24 <= cost.sent <= 3 * 24
    assert 2 * 24 <= cost.received <= 3 * 24
    # At 60 s, with 52 bytes of TCP and IP headers on ping, answer and acknowledgement: under half a megabyte a day.
    assert 86400 / 60 * ((cost.sent + cost.received) / 2 + 3 * 52) < 500_000


def test_close_without_a_connection_is_prompt(device: MakeDevice) -> None:
    config = ConnectionConfig(host="127.0.0.1", port=free_port(), client_id="d-1")
    one = device(config, connected=False)
    wait_until(lambda: one.session.statistics().failed_connects >= 1)
    began = time.monotonic()
    one.session.close(b"gone", timeout=PATIENCE)
    assert time.monotonic() - began < PATIENCE / 2


@pytest.mark.long
def test_close_does_not_wait_for_a_frozen_broker(device: MakeDevice) -> None:
    with RawBroker([], confirms=False) as broker:
        config = ConnectionConfig(host="127.0.0.1", port=broker.port, client_id="d-1", protocol=Protocol.V311)
        one = device(config, will=WILL)
        began = time.monotonic()
        one.session.close(b"gone", timeout=0.1)
        assert time.monotonic() - began < PATIENCE / 2


@pytest.mark.long_cases
def test_publish_to_an_invalid_topic_is_rejected_locally(any_broker: RunningBroker, device: MakeDevice) -> None:
    one = device(any_broker.config("d-1"))
    for topic in ("work/#", "work/+/x", "", "x" * 70_000, "nul\0"):
        with pytest.raises(LocalProtocolError):
            one.session.publish(topic, b"")
    assert one.confirmed(one.session.publish("work", b"")) is None


@pytest.mark.long_cases
def test_missing_tls_key_raises_config_error_at_construction(any_broker: RunningBroker) -> None:
    config = any_broker.config("d-1")
    assert config.tls is not None
    broken = TlsFiles(config.tls.ca, config.tls.cert, config.tls.key.with_name("no.key"))
    with pytest.raises(ConfigError, match=r"no\.key"):
        DeviceSession(dataclasses.replace(config, tls=broken), events=queue.Queue())
