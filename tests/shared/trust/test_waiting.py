"""Broadcasts wait for what they need to be believed."""

from __future__ import annotations

import pytest

from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.trust.waiting import PendingBroadcasts
from fleetfed.shared.wire.topics import Broadcast


def reject(waiting: PendingBroadcasts, topic: str, payload: bytes, reason: RejectReason) -> None:
    with pytest.raises(RemoteProtocolError), waiting.defer_if_premature(topic, payload):
        raise RemoteProtocolError(reason)


def test_the_latest_message_of_a_topic_waits_until_a_premise_comes() -> None:
    waiting = PendingBroadcasts()
    reject(waiting, "model", b"1", RejectReason.WRONG_ROLE)
    reject(waiting, "plan", b"6", RejectReason.STALE_TRUST)
    reject(waiting, "plan", b"7", RejectReason.STALE_TRUST)
    assert waiting.ready() == []
    waiting.prerequisite_arrived()
    assert waiting.ready() == [("model", b"1"), ("plan", b"7")]
    waiting.prerequisite_arrived()
    assert waiting.ready() == []


def test_a_message_that_was_replaced_by_a_good_one_does_not_come_back() -> None:
    waiting = PendingBroadcasts()
    reject(waiting, "plan", b"6", RejectReason.STALE_TRUST)
    with waiting.defer_if_premature("plan", b"7"):
        pass
    waiting.prerequisite_arrived()
    assert waiting.ready() == []


def test_what_no_metadata_can_put_right_does_not_wait() -> None:
    waiting = PendingBroadcasts()
    reject(waiting, "plan", b"6", RejectReason.BAD_SIGNATURE)
    waiting.prerequisite_arrived()
    assert waiting.ready() == []


def test_one_premise_gives_one_more_attempt() -> None:
    waiting = PendingBroadcasts()
    waiting.prerequisite_arrived()
    waiting.ready()
    reject(waiting, "plan", b"6", RejectReason.STALE_TRUST)
    assert waiting.ready() == []


def test_prerequisites_are_fetched_once_for_each_rejected_message() -> None:
    waiting = PendingBroadcasts(Broadcast.REVOKED_SHORT)
    for payload, reason, missing in (
        (b"6", RejectReason.STALE_TRUST, {Broadcast.TRUST, Broadcast.REVOKED_SHORT}),
        (b"6", RejectReason.STALE_TRUST, set()),
        (b"7", RejectReason.WRONG_ROLE, {Broadcast.TRUST}),
        (b"8", RejectReason.MALFORMED, set()),
    ):
        reject(waiting, "plan", payload, reason)
        assert set(waiting.take_missing()) == missing
