"""Wills and topics."""

from __future__ import annotations

import itertools

import pytest
from fleetfed_testing.brokers import RunningBroker
from fleetfed_testing.mqtt_peer import MakePeer
from fleetfed_testing.proxies import Proxy

from fleetfed.shared.errors import LocalProtocolError
from fleetfed.shared.mqtt.message import WillMessage, check_topic


@pytest.mark.long_cases
async def test_will_payload_is_regenerated_for_each_connection(any_broker: RunningBroker, peer: MakePeer) -> None:
    watcher = await peer(any_broker.config("d-9"), "state/+")
    attempts = itertools.count()
    will = WillMessage(topic="state/d-1", payload=lambda: b"%d" % next(attempts), qos=1)
    with Proxy(any_broker.port) as proxy:
        one = await peer(any_broker.config("d-1", port=proxy.port, reconnect_cap=0.0), will=will)
        proxy.cut()
        await one.until(lambda: len(one.connects) == 2)
        await one.stop()
        await watcher.until(lambda: len(watcher.messages) == 2)
    first, second = map(int, watcher.payloads)
    assert first < second


@pytest.mark.parametrize("topic", ["", "a/+", "a/#", "a\0", "\ud800"], ids=ascii)
def test_invalid_publish_topic_is_rejected(topic: str) -> None:
    with pytest.raises(LocalProtocolError):
        check_topic(topic)


def test_the_length_of_a_topic_is_counted_in_bytes() -> None:
    check_topic("a" * 65_535)
    with pytest.raises(LocalProtocolError):
        check_topic("é" * 32_768)
