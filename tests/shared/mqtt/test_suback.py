"""Covers a session whose broker fails or denies subscriptions."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from types import SimpleNamespace

import pytest
from fleetfed_testing.mqtt_peer import MakePeer
from fleetfed_testing.proxies import RawBroker
from fleetfed_testing.waiting import PATIENCE, eventually

from fleetfed.shared.mqtt import session, suback
from fleetfed.shared.mqtt.config import ConnectionConfig, Protocol
from fleetfed.shared.mqtt.errors import SessionLostError, SubscribeRejectedError
from fleetfed.shared.mqtt.quota import Pacer


@pytest.fixture
def broker(monkeypatch: pytest.MonkeyPatch) -> Iterator[RawBroker]:
    """A broker whose failures all count as timeouts."""
    monkeypatch.setattr(suback, "MIN_SECONDS_TO_TREAT_AS_TIMEOUT", 0.0)
    monkeypatch.setattr(session, "SLOW_SUBACK_SECONDS", math.inf)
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
    ("code", "seconds", "requests"),
    [
        pytest.param(0x80, 4.0, suback.MAX_ATTEMPTS_PER_FILTER, id="timeout"),
        pytest.param(0x80, 0.1, 1, id="prompt-denial"),
        pytest.param(0x87, 4.0, 1, id="slow-denial-with-reason"),
    ],
)
async def test_filter_that_always_fails_is_rejected_after_limited_requests(
    monkeypatch: pytest.MonkeyPatch, code: int, seconds: float, requests: int
) -> None:
    sent: list[Sequence[str]] = []
    monkeypatch.setattr(suback, "time", SimpleNamespace(monotonic=lambda: 1000 + seconds * len(sent)))

    async def send(filters: Sequence[str]) -> list[int]:
        sent.append(filters)
        return [code]

    pacer = Pacer(ConnectionConfig(host="127.0.0.1", port=1883, client_id="d-1"))
    with pytest.raises(SubscribeRejectedError, match="chunk"):
        await suback.subscribe_with_retries(send, ["chunk"], pacer, lambda _: True)
    assert len(sent) == requests


async def test_filter_that_is_dropped_during_an_attempt_is_not_retried(broker: RawBroker, peer: MakePeer) -> None:
    broker.failures["chunk"] = 1
    one = await peer(config(broker))
    subscribing = asyncio.create_task(one.session.subscribe(["chunk"]))
    unsubscribing = asyncio.create_task(one.session.unsubscribe(["chunk"]))
    await asyncio.wait_for(subscribing, PATIENCE)
    unsubscribing.cancel()
    assert broker.requested == [["chunk"]]


async def test_filter_that_is_added_while_connecting_is_subscribed(broker: RawBroker, peer: MakePeer) -> None:
    broker.may_grant.clear()
    one = await peer(config(broker), "plan", connected=False)
    await eventually(lambda: broker.requested)
    with pytest.raises(SessionLostError):
        await one.session.subscribe(["late"])
    broker.may_grant.set()
    await eventually(lambda: one.session.connected)
    assert broker.requested == [["plan"], ["late"]]


async def test_subscription_that_every_node_rejects_is_logged_once_and_not_as_a_duplicate_identity(
    broker: RawBroker, peer: MakePeer, caplog: pytest.LogCaptureFixture
) -> None:
    with RawBroker([]) as other:
        broker.failures["plan"] = other.failures["plan"] = 1_000_000
        one = await peer(replace(config(broker), others=(f"127.0.0.1:{other.port}",)), "plan", connected=False)
        await eventually(lambda: min(broker.accepted, other.accepted) > 3)
        assert "rejected the subscription to plan" in one.session.trouble.cause
        assert caplog.text.count("rejected the subscription") == 1
        assert "another process" not in caplog.text
        await one.stop()
