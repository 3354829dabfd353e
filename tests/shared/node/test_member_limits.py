from __future__ import annotations

import pytest

from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.node.member_limits import MAX_BURST_MESSAGES, MAX_MESSAGES_PER_SECOND, MemberLimits
from fleetfed.shared.wire.chunks import split
from fleetfed.shared.wire.topics import Direction, MemberKind, MemberTopic, Verb


def topic(member: str, verb: Verb = Verb.DECLINE) -> MemberTopic:
    return MemberTopic("demo", "north", MemberKind.DEVICE, member, Direction.UP, verb)


def taken(limits: MemberLimits, member: str, count: int, now: int) -> int:
    done = 0
    for _ in range(count):
        try:
            limits.check(topic(member), b"x", now)
            done += 1
        except RemoteProtocolError as error:
            if error.reason is not RejectReason.OVERLOADED:
                raise
    return done


@pytest.mark.long
def test_message_flood_rate_limits_only_its_sender() -> None:
    limits = MemberLimits()
    assert taken(limits, "d-1", 20_000, 0) == MAX_BURST_MESSAGES + 1
    assert taken(limits, "d-2", 10, 0) == 10
    assert taken(limits, "d-1", 20_000, 10_000) == 10 * MAX_MESSAGES_PER_SECOND


@pytest.mark.long
def test_rate_limit_counts_large_message_once_and_tiny_chunks_individually() -> None:
    limits = MemberLimits()
    for frame in split(bytes(16), bytes(100_000_000)):
        limits.check(topic("d-1", Verb.UPDATE), frame, 0)
    frames = iter(split(bytes(16), bytes(100_000), chunk=100))
    for _ in range(MAX_BURST_MESSAGES):
        limits.check(topic("d-1", Verb.UPDATE), next(frames), 0)
    with pytest.raises(RemoteProtocolError, match="overloaded"):
        limits.check(topic("d-1", Verb.UPDATE), next(frames), 0)


def test_replies_to_a_member_are_limited_to_one_per_ten_seconds() -> None:
    limits = MemberLimits()
    assert [limits.answer_due(topic("d-1"), now) for now in (0, 1, 9_999, 10_000, 10_001)] == [
        True,
        False,
        False,
        True,
        False,
    ]


@pytest.mark.long
def test_rate_limited_presence_is_processed_after_the_flood_ends() -> None:
    limits = MemberLimits()
    state = topic("d-1", Verb.STATE)
    taken(limits, "d-1", 20_000, 0)
    for payload in (b"first", b"last"):
        with pytest.raises(RemoteProtocolError):
            limits.check(state, payload, 5)
    assert limits.due(9_000) == []
    assert limits.due(10_005) == [(state, b"last")]
    assert limits.due(10_005) == []


@pytest.mark.long
def test_deferred_presence_is_not_delayed_by_a_backward_clock_jump() -> None:
    limits = MemberLimits()
    state = topic("d-1", Verb.STATE)
    taken(limits, "d-1", 20_000, 3_600_000)
    with pytest.raises(RemoteProtocolError):
        limits.check(state, b"last", 3_600_000)
    assert limits.due(10_000) == [(state, b"last")]


@pytest.mark.long
def test_newer_presence_supersedes_a_deferred_one() -> None:
    limits = MemberLimits()
    state = topic("d-1", Verb.STATE)
    taken(limits, "d-1", 20_000, 0)
    with pytest.raises(RemoteProtocolError):
        limits.check(state, b"old", 0)
    limits.check(state, b"new", 5_000)
    assert limits.due(100_000) == []
