"""Counting the bytes of a client."""

from __future__ import annotations

import os

import pytest
from fleetfed_testing.brokers import RunningBroker
from fleetfed_testing.mqtt_peer import MakePeer
from fleetfed_testing.proxies import Proxy
from fleetfed_testing.waiting import eventually


@pytest.mark.long
async def test_byte_meter_matches_the_traffic_counted_by_a_proxy(any_broker: RunningBroker, peer: MakePeer) -> None:
    with Proxy(any_broker.port) as proxy:
        one = await peer(any_broker.config("d-1", port=proxy.port), "work")
        for size in (10, 5_000, 120_000):
            await one.session.publish("work", os.urandom(size))
        await one.until(lambda: len(one.messages) == 3)
        # Its confirmation comes after ours of the three, which would come again otherwise.
        await one.session.publish("nobody/listens", b"")
        proxy.cut()
        await one.until(lambda: len(one.connects) == 2)
        await one.session.publish("work", bytes(1000))
        await one.until(lambda: len(one.messages) == 4)
        await one.stop()
        await eventually(lambda: proxy.idle)
        count = one.session.meter.snapshot()
    # The last confirmation may have been on its way when the line was cut, and a FIN counts as a byte.
    assert abs(count.sent - proxy.sent) <= 200
    assert abs(count.received - proxy.received) <= 200
    assert 126_010 < count.sent < 126_010 + 12_000
