"""How a presence changes the record of an invited member."""

from __future__ import annotations

import pytest

from fleetfed.gateway.round.participant import Participant, ParticipantState
from fleetfed.shared.wire.messages import READING_DATA, MemberState

# The state before, then after the presences: ready, ready but not awaited, lost, resting, disconnected.
TABLE = """
awaited       awaited       awaited       awaited       dropped_out   dropped_out
unresponsive  awaited       unresponsive  unresponsive  dropped_out   dropped_out
may_return    awaited       returned      may_return    may_return    dropped_out
returned      awaited       returned      returned      may_return    dropped_out
dropped_out   awaited       unresponsive  dropped_out   dropped_out   dropped_out
answered      answered      answered      answered      answered      answered
"""
READY = Participant(state=ParticipantState.AWAITED, is_ready=True, was_present=True)


def after(
    member: Participant, presence: MemberState | None, transfer: str = "", *, attends: bool = True
) -> Participant:
    return member.after_presence(presence, transfer, may_await=attends, now=7)


@pytest.mark.parametrize("row", TABLE.strip().splitlines())
def test_presence_moves_a_member_that_is_not_ready_as_the_table_says(row: str) -> None:
    before, attending, not_attending, lost, resting, gone = map(ParticipantState, row.split())
    member = Participant(state=before)
    for present in (MemberState.READY, MemberState.SLEEPING):
        assert after(member, present).state is attending
        assert after(member, present, attends=False).state is not_attending
    assert after(member, MemberState.LOST).state is lost
    assert after(member, MemberState.RESTING).state is resting
    for leaving in (MemberState.DISCONNECTED, MemberState.NOT_READY, None):
        assert after(member, leaving).state is gone


def test_ready_member_that_rests_has_left_but_may_return() -> None:
    assert after(READY, MemberState.RESTING) == Participant(
        state=ParticipantState.MAY_RETURN, was_present=True, has_left=True
    )


def test_occasional_member_that_returns_is_awaited_from_that_time() -> None:
    back = after(Participant(state=ParticipantState.MAY_RETURN, is_occasional=True), MemberState.READY)
    assert back == Participant(state=ParticipantState.AWAITED, is_ready=True, ready_at=7, was_present=True)


def test_delays_last_until_the_member_is_lost_leaves_or_answers() -> None:
    late = READY
    for transfer in ("download", READING_DATA, ""):
        late = after(late, MemberState.READY, transfer)
    assert (late.is_delayed, late.is_reading, late.ready_at) == (True, True, None)
    for ended in (after(late, MemberState.LOST), after(late, None, "upload"), late.after_answer()):
        assert (ended.is_delayed, ended.is_reading) == (False, False)
