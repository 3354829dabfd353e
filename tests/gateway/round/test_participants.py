"""Covers which members a round waits for, and which of them it marks as absent."""

from __future__ import annotations

from unittest import mock

from fleetfed.gateway.round.participant import Tally
from fleetfed.gateway.round.participants import Participants
from fleetfed.shared.node.absence import AbsenceTracker
from fleetfed.shared.wire.messages import READING_DATA, MemberState


def absences_without(member: str) -> AbsenceTracker:
    """Return a tracker in which one member has missed two rounds, so that the next one does not wait for it."""
    absences = AbsenceTracker()
    for _ in range(2):
        absences.record_round(answered={"d-1", "d-2"}, silent={member}, missed={member})
    return absences


def test_a_round_waits_for_invited_members_until_they_answer() -> None:
    participants = Participants(AbsenceTracker(), present={"d-1", "d-2"}, delayed={"d-1"})
    assert participants.tally == Tally(awaited=2, delayed=1, present=2)
    participants.record_answer("d-1", 7)
    assert (participants.tally, participants.last_answer) == (Tally(answered=1, awaited=1, present=2), 7)


def test_an_absent_member_is_invited_but_not_awaited_and_its_answer_counts() -> None:
    participants = Participants(absences_without("d-3"), present={"d-1", "d-3"})
    assert (participants.expected(), participants.tally.unresponsive) == ({"d-1"}, 1)
    participants.record_answer("d-3", 7)
    assert (participants.expected(), participants.tally.unresponsive) == ({"d-1", "d-3"}, 0)


def test_absent_member_that_returns_is_counted_once_and_restarts_no_training_time() -> None:
    participants = Participants(absences_without("d-3"), present=set(), away={"d-3": True})
    participants.record_presence("d-3", MemberState.READY, "", 7)
    assert (participants.tally, participants.last_start) == (Tally(returning=1, occasional=1, present=1), 0)


def test_members_that_are_not_invited_or_never_appear_get_no_record() -> None:
    participants = Participants(AbsenceTracker(), present={"a"}, away={"b": True}, is_invited=lambda name: name == "d")
    participants.record_presence("c", MemberState.READY, "", 7)
    participants.record_presence("d", MemberState.LOST, "", 7)
    participants.record_rejection("e", "late")
    assert not participants.items()


def test_departed_member_is_not_awaited_and_stays_expected_only_if_it_answered() -> None:
    participants = Participants(AbsenceTracker(), present={"d-1", "d-2"}, answered={"d-1"})
    for name in ("d-1", "d-2"):
        participants.record_presence(name, MemberState.DISCONNECTED, "", 7)
    assert (participants.expected(), participants.tally.awaited) == ({"d-1"}, 0)


def test_silent_member_misses_a_round_only_if_it_had_its_time() -> None:
    for had_time in (False, True):
        absences = AbsenceTracker()
        for _ in range(2):
            participants = Participants(absences, present={"d-1", "d-2", "d-3"}, answered={"d-1", "d-2"})
            participants.record_absences(had_time=had_time)
        assert absences.awaits("d-3") is not had_time


def test_leaving_while_awaited_is_a_miss_however_the_round_ends() -> None:
    absences = AbsenceTracker()
    for _ in range(2):
        participants = Participants(absences, present={"d-1", "d-2", "d-3"}, answered={"d-1", "d-2"})
        participants.record_presence("d-3", MemberState.DISCONNECTED, "", 7)
        participants.record_absences(had_time=False)
    assert not absences.awaits("d-3")


def test_records_count_answers_from_the_journal_and_members_that_read_their_data() -> None:
    participants = Participants(AbsenceTracker(), present={"d-1", "d-2"}, answered={"d-1"})
    participants.record_presence("d-2", MemberState.READY, READING_DATA, 7)
    assert participants.tally == Tally(answered=1, awaited=1, reading=1, present=2)
    assert participants.last_answer == 0


def test_training_time_restarts_only_for_a_member_that_was_not_ready() -> None:
    participants = Participants(AbsenceTracker(), present={"d-1"}, away={"d-2": False})
    participants.record_presence("d-2", MemberState.READY, "", 7)
    participants.record_presence("d-1", MemberState.READY, "", 9)
    assert participants.last_start == 7


def test_absence_tracker_learns_who_answered_who_was_silent_and_who_missed_the_round() -> None:
    absences = mock.Mock(wraps=absences_without("d-3"))
    participants = Participants(absences, present={"d-1", "d-2", "d-3"}, answered={"d-1"}, away={"d-4": False})
    participants.record_absences(had_time=True)
    absences.record_round.assert_called_once_with(answered={"d-1"}, silent={"d-2", "d-3"}, missed={"d-2"})
