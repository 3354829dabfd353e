"""Covers which members a round waits for, and which of them it marks as absent."""

from __future__ import annotations

from fleetfed.gateway.round.participants import Participants
from fleetfed.shared.node.attendance import Attendance


def attendance_without(member: str) -> Attendance:
    """Attendance in which one member has missed two rounds, so that the next one does not wait for it."""
    attendance = Attendance()
    for _ in range(2):
        attendance.record_round(answered={"d-1", "d-2"}, silent={member}, missed={member})
    return attendance


def test_a_round_waits_for_invited_members_until_they_answer() -> None:
    participants = Participants({"d-1", "d-2"}, (), Attendance())
    participants.record_answer("d-1", 7)
    assert (participants.awaited, participants.last_answer) == ({"d-2"}, 7)
    participants.record_answer("d-2", 8)
    assert not participants.awaited


def test_an_absent_member_is_invited_but_not_awaited_and_its_answer_counts() -> None:
    participants = Participants({"d-1", "d-3"}, (), attendance_without("d-3"))
    assert (participants.awaited, participants.absent) == ({"d-1"}, {"d-3"})
    participants.record_answer("d-3", 7)
    assert participants.expected == {"d-1", "d-3"}
    assert not participants.absent


def test_departed_member_is_not_awaited_and_stays_expected_only_if_it_answered() -> None:
    participants = Participants({"d-1", "d-2"}, {"d-1"}, Attendance())
    participants.leave("d-1")
    participants.leave("d-2")
    assert (participants.expected, participants.awaited) == ({"d-1"}, set())


def test_only_a_round_that_waited_until_its_deadline_marks_silent_members() -> None:
    for in_vain in (False, True):
        attendance = Attendance()
        for _ in range(2):
            participants = Participants({"d-1", "d-2", "d-3"}, {"d-1", "d-2"}, attendance)
            participants.round_over(in_vain=in_vain)
        assert attendance.awaits("d-3") is not in_vain


def test_leaving_while_awaited_is_a_miss_however_the_round_ends() -> None:
    attendance = Attendance()
    for _ in range(2):
        participants = Participants({"d-1", "d-2", "d-3"}, {"d-1", "d-2"}, attendance)
        participants.leave("d-3")
        participants.round_over(in_vain=False)
    assert not attendance.awaits("d-3")
