"""Who a round waits for, from who missed the rounds before."""

from __future__ import annotations

import math

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from fleetfed.shared.node.absence import AbsenceTracker, missing_below
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.messages import DeviceCount, MissingAnswer

OTHERS = frozenset("abcdefgh")


def play(absences: AbsenceTracker, member: str, answers: list[bool], *, others: frozenset[str] = OTHERS) -> list[int]:
    """Rounds, counted from 1, that waited for ``member`` in vain. The others always answer."""
    in_vain = []
    for number, answer in enumerate(answers, 1):
        missed = not answer and absences.awaits(member)
        in_vain += [number] if missed else []
        absences.record_round(
            answered=others | ({member} if answer else set()),
            silent=set() if answer else {member},
            missed={member} if missed else set(),
        )
    return in_vain


def test_unresponsive_member_is_awaited_with_exponential_backoff() -> None:
    assert play(AbsenceTracker(), "x", [False] * 200) == [1, 2, 4, 8, 16, 32, 64, 128, 192]


def test_member_is_still_awaited_after_one_missed_round() -> None:
    absences = AbsenceTracker()
    play(absences, "x", [False])
    assert absences.awaits("x")


def test_member_in_backoff_is_awaited_again_after_responding() -> None:
    absences = AbsenceTracker()
    play(absences, "x", [False] * 9)
    assert not absences.awaits("x")
    play(absences, "x", [True])
    assert absences.awaits("x")


def test_five_consecutive_responses_reset_the_backoff() -> None:
    absences = AbsenceTracker()
    play(absences, "x", [False] * 9 + [True] * 5)
    assert play(absences, "x", [False] * 8) == [1, 2, 4, 8]


def test_member_responding_every_second_round_still_enters_backoff() -> None:
    assert play(AbsenceTracker(), "x", [False, True] * 32) == [1, 3, 5, 9, 17, 33]


@pytest.mark.long
@given(st.lists(st.booleans(), max_size=200))
@example([False, True, True, True, True] * 40)
def test_member_without_five_consecutive_responses_delays_few_rounds(answers: list[bool]) -> None:
    for number in range(4, len(answers)):
        answers[number] &= not all(answers[number - 4 : number])
    most = 3 + math.log2(max(1, len(answers))) + len(answers) / 64
    assert len(play(AbsenceTracker(), "x", answers)) <= most


def test_intermittent_member_is_awaited_again_after_five_responses() -> None:
    absences = AbsenceTracker()
    play(absences, "x", [False, True] * 5)
    assert not absences.awaits("x")
    play(absences, "x", [True] * 5)
    assert absences.awaits("x")


def test_reconnect_suspends_the_backoff_only_once() -> None:
    absences = AbsenceTracker()
    play(absences, "x", [False] * 4)
    assert not absences.awaits("x")
    absences.member_returned("x")
    assert absences.awaits("x")
    play(absences, "x", [False])
    absences.member_returned("x")
    assert not absences.awaits("x"), "presence costs nothing to say"


def test_site_wide_outage_puts_no_member_in_backoff() -> None:
    absences = AbsenceTracker()
    play(absences, "x", [False])
    for _ in range(2):
        absences.record_round(answered=set(), silent=OTHERS | {"x"}, missed=OTHERS | {"x"})
        absences.record_round(answered=OTHERS, silent=set(), missed=set())
    assert all(absences.awaits(member) for member in (*OTHERS, "x"))


def test_sole_member_of_a_site_enters_backoff_when_unresponsive() -> None:
    assert play(AbsenceTracker(), "x", [False] * 40, others=frozenset()) == [1, 2, 3, 5, 9, 17, 33]


def test_permanently_unresponsive_majority_enters_backoff() -> None:
    absences, gone, in_vain = AbsenceTracker(), {"x", "y", "z"}, []
    for number in range(1, 41):
        missed = set(filter(absences.awaits, gone))
        in_vain += [number] if missed else []
        absences.record_round(answered={"a", "b"}, silent=gone, missed=missed)
    assert in_vain == [1, 2, 3, 5, 9, 17, 33]


def test_member_without_time_to_respond_is_not_penalized() -> None:
    absences = AbsenceTracker()
    for _ in range(9):
        absences.record_round(answered=OTHERS, silent={"slow"}, missed=set())
    assert absences.awaits("slow")


def test_absence_tracker_evicts_members_beyond_its_limit() -> None:
    absences = AbsenceTracker(limit=1)
    play(absences, "x", [False] * 4)
    assert not absences.awaits("x")
    play(absences, "y", [False])
    assert absences.awaits("x")


def device_count(*awaited: str, gone: tuple[str, ...] = (), round: int = 3) -> DeviceCount:
    missing = (
        *(MissingAnswer(member=name, site="south", until=5) for name in awaited),
        *(MissingAnswer(member=name, site="south") for name in gone),
    )
    return DeviceCount(site="south", level=0, devices=9, ready=9, sleeping=0, lost=0, round=round, missing=missing)


def test_missing_list_replaces_a_waiting_gateway_with_its_missing_devices() -> None:
    own = [MissingAnswer(member=name, site="north", until=9) for name in ("g-1", "g-2", "g-3")]
    below = {
        "g-1": device_count("d-1", gone=("d-2",)),
        "g-2": device_count(gone=("d-3",)),
        "g-3": device_count("d-4", round=2),
    }
    named = missing_below(own, below, round=3)
    assert [(each.member, each.until) for each in named] == [("g-2", 9), ("g-3", 9), ("d-1", 5), ("d-2", 0), ("d-3", 0)]


def test_missing_list_contains_only_absent_members_between_rounds() -> None:
    named = missing_below([], {"g-1": device_count("d-1", gone=("d-2",))}, round=0)
    assert [each.member for each in named] == ["d-2"]


def test_missing_list_is_truncated_to_the_message_limit() -> None:
    own = [MissingAnswer(member=f"d-{number}", site="north", until=9) for number in range(100)]
    assert len(missing_below(own, {}, round=3)) == limits.MAX_LISTED_MISSING_MEMBERS
