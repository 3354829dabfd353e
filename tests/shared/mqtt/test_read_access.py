"""Covers which messages show that a client could read from its first subscription on."""

from __future__ import annotations

import pytest

from fleetfed.shared.mqtt.read_access import ReadAccess


@pytest.fixture
def access() -> ReadAccess:
    """The state of a connection whose first subscription is granted."""
    access = ReadAccess()
    access.subscribing(["trust", "members/+"])
    access.subscribed()
    return access


def test_retained_message_of_the_first_packet_confirms_access(access: ReadAccess) -> None:
    access.subscribing(["model"])
    access.received("members/d-1", retained=True)
    access.received("model", retained=True)
    assert access.is_confirmed


def test_retained_message_that_was_fetched_again_confirms_nothing(access: ReadAccess) -> None:
    access.subscribing(["trust"])
    access.received("trust", retained=True)
    assert not access.is_confirmed


def test_backlog_before_the_first_suback_confirms_access() -> None:
    access = ReadAccess()
    access.subscribing(["members/+"])
    access.received("members/d-1", retained=False)
    assert access.is_confirmed
