"""Covers a session whose broker fails or denies subscriptions."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterator

import pytest
from fleetfed_testing.mqtt_peer import MakePeer
from fleetfed_testing.proxies import RawBroker
from fleetfed_testing.waiting import PATIENCE, eventually

from fleetfed.shared.mqtt import session, suback
from fleetfed.shared.mqtt.config import ConnectionConfig, Protocol
from fleetfed.shared.mqtt.errors import SubscribeRejectedError


@pytest.fixture
def broker(monkeypatch: pytest.MonkeyPatch) -> Iterator[RawBroker]:
    """A broker whose failures all count as timeouts."""
    monkeypatch.setattr(suback, "SLOW_FAILURE", 0.0)
    monkeypatch.setattr(session, "SLOW_GRANT", math.inf)
    with RawBroker([]) as running:
        yield running


def config(broker: RawBroker) -> ConnectionConfig:
    return ConnectionConfig(
        host="127.0.0.1", port=broker.port, client_id="d-1", protocol=Protocol.V311, reconnect_cap=0.05
    )


async def test_only_filters_that_time_out_are_retried_on_the_same_connection(broker: RawBroker, peer: MakePeer) -> None:
    broker.failures.update(plan=1, trust=2)
    await peer(config(broker), "plan", "model", "trust")
    assert broker.requested == [["plan", "model", "trust"], ["plan", "trust"], ["trust"]]
    assert broker.accepted == 1


@pytest.mark.parametrize(
    ("threshold", "requests"),
    [pytest.param(0.0, suback.ATTEMPTS, id="timeout"), pytest.param(math.inf, 1, id="denial")],
)
async def test_filter_that_always_fails_is_rejected_after_limited_requests(
    broker: RawBroker, peer: MakePeer, monkeypatch: pytest.MonkeyPatch, threshold: float, requests: int
) -> None:
    monkeypatch.setattr(suback, "SLOW_FAILURE", threshold)
    broker.failures["chunk"] = 100
    one = await peer(config(broker))
    with pytest.raises(SubscribeRejectedError, match="chunk"):
        await one.session.subscribe(["chunk"])
    assert len(broker.requested) == requests


async def test_filter_that_is_dropped_during_an_attempt_is_not_retried(broker: RawBroker, peer: MakePeer) -> None:
    broker.failures["chunk"] = 1
    one = await peer(config(broker))
    subscribing = asyncio.create_task(one.session.subscribe(["chunk"]))
    unsubscribing = asyncio.create_task(one.session.unsubscribe(["chunk"]))
    await asyncio.wait_for(subscribing, PATIENCE)
    unsubscribing.cancel()
    assert broker.requested == [["chunk"]]


async def test_rejected_subscription_is_reported_once_and_not_as_a_duplicate_identity(
    broker: RawBroker, peer: MakePeer, caplog: pytest.LogCaptureFixture
) -> None:
    broker.failures["plan"] = 6 * suback.ATTEMPTS
    one = await peer(config(broker), "plan")
    await eventually(lambda: broker.accepted == 7)
    assert caplog.text.count("rejected the subscription to plan") == 1
    assert "another process" not in caplog.text
    assert one.session.trouble.cause == ""
