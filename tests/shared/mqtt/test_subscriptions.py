"""Covers a session whose broker fails or denies subscriptions."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import pytest
from fleetfed_testing.mqtt_peer import MakePeer
from fleetfed_testing.proxies import RawBroker
from fleetfed_testing.waiting import eventually

from fleetfed.shared.mqtt.config import ConnectionConfig, Protocol
from fleetfed.shared.mqtt.errors import SessionLostError, SubscribeRejectedError, check_granted
from fleetfed.shared.mqtt.message import WillMessage


@pytest.fixture
def broker() -> Iterator[RawBroker]:
    with RawBroker([]) as running:
        yield running


def config(broker: RawBroker) -> ConnectionConfig:
    return ConnectionConfig(
        host="127.0.0.1", port=broker.port, client_id="d-1", protocol=Protocol.V311, reconnect_cap=0.05
    )


async def test_failed_subscription_is_repeated_on_a_new_connection(broker: RawBroker, peer: MakePeer) -> None:
    broker.failures["trust"] = 2
    await peer(config(broker), "plan", "trust")
    assert broker.requested == [["plan", "trust"]] * 3
    assert broker.accepted == 3


@pytest.mark.long
async def test_connection_that_may_not_read_its_state_ends_and_names_the_filter(
    broker: RawBroker, peer: MakePeer, caplog: pytest.LogCaptureFixture
) -> None:
    broker.failures["plan"] = 5
    will = WillMessage(topic="state", payload=b"lost")
    one = await peer(config(broker), "plan", "down/+", will=will, presence=b"ready", connected=False)
    await eventually(lambda: len(broker.requested) == 12)
    assert broker.requested == [["down/+"], ["plan", "down/+"]] * 6
    assert (len(one.losses), one.session.connected) == (5, True)
    assert caplog.text.count("rejected the subscription to plan") == 1
    assert "another process" not in caplog.text


@pytest.mark.parametrize("will", [WillMessage(topic="state", payload=b"lost"), None], ids=["will", "no will"])
async def test_rejected_temporary_filter_is_logged_and_the_rest_is_read(
    broker: RawBroker, peer: MakePeer, caplog: pytest.LogCaptureFixture, will: WillMessage | None
) -> None:
    broker.failures["chunk"] = 1_000_000
    # The last of these is in a second SUBSCRIBE packet.
    rest = [f"news/{number}" for number in range(7)]
    one = await peer(config(broker), "plan", will=will, presence=b"ready", connected=False)
    with pytest.raises(SessionLostError):
        await one.session.subscribe(["chunk", *rest])
    await eventually(lambda: rest in broker.requested and one.session.connected)
    assert broker.accepted == 1
    assert "chunk: rejected with reason code 0x80" in caplog.text


@pytest.mark.parametrize("codes", [[1, 0x87], [1, 0x80], [1]])
def test_filter_with_a_failure_or_without_a_code_is_rejected(codes: list[int]) -> None:
    with pytest.raises(SubscribeRejectedError, match="chunk"):
        check_granted(["plan", "chunk"], codes)


async def test_filter_that_is_added_while_connecting_is_subscribed(broker: RawBroker, peer: MakePeer) -> None:
    broker.may_grant.clear()
    one = await peer(config(broker), "plan", connected=False)
    await eventually(lambda: broker.requested)
    with pytest.raises(SessionLostError):
        await one.session.subscribe(["late"])
    broker.may_grant.set()
    await eventually(lambda: one.session.connected)
    assert broker.requested == [["plan"], ["late"]]


@pytest.mark.long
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
