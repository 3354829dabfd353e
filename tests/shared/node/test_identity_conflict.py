"""Two programs with one identity are told from one that restarts."""

from __future__ import annotations

from itertools import accumulate

from fleetfed.shared.node.identity_conflict import IdentityConflict


def contested(*sessions: int) -> int:
    """When the last of these processes showed that an identity is shared; they come one millisecond after another."""
    *_, last = accumulate(
        enumerate(sessions, 1), lambda known, each: known.record(each[1], each[0]), initial=IdentityConflict()
    )
    return last.at


def test_repeated_restarts_are_not_an_identity_conflict() -> None:
    assert not contested(*range(1, 50))


def test_few_redelivered_messages_are_not_an_identity_conflict() -> None:
    assert not contested(7, 8, 7, 8)


def test_alternating_sessions_are_detected_as_an_identity_conflict() -> None:
    assert contested(7, 8, 7, 8, 7) == 5
