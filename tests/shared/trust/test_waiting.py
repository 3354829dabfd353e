"""Broadcasts wait for what they need to be believed."""

from __future__ import annotations

import pytest

from fleetfed.shared.errors import RejectReason, RemoteProtocolError, TooOldError
from fleetfed.shared.trust.waiting import MAX_WAITING_MESSAGES_PER_TOPIC, PendingBroadcasts
from fleetfed.shared.wire.topics import Broadcast


def reject(waiting: PendingBroadcasts, topic: str, payload: bytes, reason: RejectReason) -> None:
    with pytest.raises(RemoteProtocolError), waiting.defer_if_premature(topic, payload):
        raise RemoteProtocolError(reason)


def test_latest_deferred_message_per_topic_is_retried_when_prerequisite_arrives() -> None:
    waiting = PendingBroadcasts()
    reject(waiting, "model", b"1", RejectReason.WRONG_ROLE)
    reject(waiting, "plan", b"6", RejectReason.STALE_TRUST)
    reject(waiting, "plan", b"7", RejectReason.STALE_TRUST)
    assert waiting.ready() == []
    waiting.prerequisite_arrived()
    assert waiting.ready() == [("model", b"1"), ("plan", b"7")]
    waiting.prerequisite_arrived()
    assert waiting.ready() == []


def test_deferred_message_superseded_by_a_valid_one_is_dropped() -> None:
    waiting = PendingBroadcasts()
    reject(waiting, "plan", b"6", RejectReason.STALE_TRUST)
    with waiting.defer_if_premature("plan", b"7"):
        pass
    waiting.prerequisite_arrived()
    assert waiting.ready() == []


def test_message_with_invalid_signature_is_not_deferred() -> None:
    waiting = PendingBroadcasts()
    reject(waiting, "plan", b"6", RejectReason.BAD_SIGNATURE)
    waiting.prerequisite_arrived()
    assert waiting.ready() == []


def test_each_prerequisite_arrival_triggers_only_one_retry() -> None:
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


def test_message_under_an_unknown_policy_setting_is_retried_without_a_download() -> None:
    waiting = PendingBroadcasts()
    with pytest.raises(TooOldError), waiting.defer_if_premature("plan", b"1"):
        raise TooOldError("policy.limit")
    waiting.prerequisite_arrived()
    assert (waiting.take_missing(), waiting.ready()) == ([], [("plan", b"1")])


def test_alternating_rejections_on_two_topics_fetch_prerequisites_only_once() -> None:
    waiting = PendingBroadcasts()
    for missing in ([Broadcast.TRUST], []):
        reject(waiting, "model", b"1", RejectReason.WRONG_ROLE)
        reject(waiting, "plan", b"6", RejectReason.WRONG_ROLE)
        assert waiting.take_missing() == missing


@pytest.mark.parametrize("real", [RejectReason.STALE_TRUST, RejectReason.WRONG_ROLE])
@pytest.mark.parametrize(
    ("forged", "kept"), [(RejectReason.BAD_SIGNATURE, []), (RejectReason.BAD_CERTIFICATE, [b"0", b"1", b"9"])]
)
def test_unverified_messages_do_not_displace_a_deferred_one(
    real: RejectReason, forged: RejectReason, kept: list[bytes]
) -> None:
    waiting = PendingBroadcasts()
    reject(waiting, "plan", b"real", real)
    for number in range(10):
        reject(waiting, "plan", b"%d" % number, forged)
    waiting.prerequisite_arrived()
    assert [payload for _, payload in waiting.ready()] == [b"real", *kept]


def test_redelivered_unverified_messages_wait_and_fetch_prerequisites_only_once() -> None:
    waiting = PendingBroadcasts()
    for payload in (b"6", b"7", b"7"):
        reject(waiting, "plan", payload, RejectReason.WRONG_ROLE)
    waiting.take_missing()
    waiting.prerequisite_arrived()
    retried = waiting.ready()
    for topic, payload in retried:
        reject(waiting, topic, payload, RejectReason.WRONG_ROLE)
    assert (len(retried), waiting.take_missing()) == (2, [])


def test_unverified_message_that_arrives_twice_in_a_row_waits_once() -> None:
    waiting = PendingBroadcasts()
    for _ in range(2):
        reject(waiting, "plan", b"6", RejectReason.WRONG_ROLE)
    waiting.prerequisite_arrived()
    assert waiting.ready() == [("plan", b"6")]


@pytest.mark.parametrize(("flooded_topic", "missing"), [("plan", [Broadcast.TRUST]), ("model", [])])
def test_rejection_is_forgotten_only_after_a_flood_on_its_own_topic(
    flooded_topic: str, missing: list[Broadcast]
) -> None:
    waiting = PendingBroadcasts()
    reject(waiting, "plan", b"first", RejectReason.WRONG_ROLE)
    for number in range(MAX_WAITING_MESSAGES_PER_TOPIC):
        reject(waiting, flooded_topic, b"%d" % number, RejectReason.WRONG_ROLE)
    waiting.take_missing()
    reject(waiting, "plan", b"first", RejectReason.WRONG_ROLE)
    assert waiting.take_missing() == missing
