"""The connections of a check return rejections as results, and remember what must be cleaned up."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from fleetfed_testing.brokers import Embedded
from fleetfed_testing.waiting import PATIENCE

from fleetfed.broker.check.client import Client, Rejection
from fleetfed.shared.mqtt.reasons import ReasonCode


@pytest.mark.parametrize(
    ("code", "closed", "denial"),
    [
        (ReasonCode.NOT_AUTHORIZED, False, True),
        (ReasonCode.UNSPECIFIED, False, True),
        (None, True, True),
        (None, False, False),
        (ReasonCode.QUOTA_EXCEEDED, True, False),
    ],
)
def test_a_timeout_or_a_quota_is_not_a_denial(code: int | None, closed: bool, denial: bool) -> None:
    assert Rejection("", code, closed).is_denial is denial


async def test_check_client_does_not_track_cleared_or_denied_retained_topics(
    embedded_broker: Callable[..., Embedded],
) -> None:
    client = Client(embedded_broker(acl="user d-1\ntopic readwrite mine/#\n").config("d-1"), timeout=PATIENCE)
    async with client.connected():
        for topic in ("mine/kept", "mine/cleared"):
            assert await client.publish(topic, b"x", retain=True) is None
        assert await client.publish("mine/cleared", b"", retain=True) is None
        rejection = await client.publish("theirs", b"x", retain=True)
        assert await client.subscribe("mine/#") is None
        assert await client.wait(lambda: client.copies)
    assert rejection is not None
    assert rejection.is_denial
    assert client.retained == client.copies == {"mine/kept"}
