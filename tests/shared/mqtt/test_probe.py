"""Probes and keep-alive on a slow link to real brokers."""

from __future__ import annotations

import asyncio
import os

import pytest
from fleetfed_testing.brokers import RunningBroker
from fleetfed_testing.mqtt_peer import MakePeer
from fleetfed_testing.slow_link import SlowLink

from fleetfed.shared.mqtt.probe import probe, wait_while_busy


@pytest.mark.long
async def test_probe_completes_after_queued_traffic_is_delivered(any_broker: RunningBroker, peer: MakePeer) -> None:
    link = SlowLink(rate=500_000)
    slow = await peer(any_broker.config("d-1", port=await link.open(any_broker.port)))
    fast = await peer(any_broker.config("d-2"))
    await fast.session.publish("chunk", os.urandom(100_000), retain=True)
    await slow.session.subscribe(["chunk"])
    await probe(slow.session)
    assert link.carried["down"] > 100_000
    assert not await wait_while_busy(slow.session, [asyncio.Future()], 0), "the link is idle now"
    await link.close()


@pytest.mark.slow
@pytest.mark.smoke
async def test_upload_longer_than_the_keepalive_completes_without_reconnect(
    any_broker: RunningBroker, peer: MakePeer
) -> None:
    link = SlowLink(rate=45_000)
    slow = await peer(any_broker.config("d-1", port=await link.open(any_broker.port), keepalive=1))
    await slow.session.publish("update", os.urandom(110_000))
    assert link.connections == 1
    await link.close()
