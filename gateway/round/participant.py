"""The record of one invited member in one round, and how presence and answers change it. No I/O."""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import StrEnum
from typing import assert_never

from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.wire.messages import READING_DATA, MemberState


class ParticipantState(StrEnum):
    """What a round expects from a member. The round accepts its answer in every state."""

    AWAITED = "awaited"
    """It has been ready or asleep in this round. It stays awaited if its connection breaks."""
    UNRESPONSIVE = "unresponsive"
    """It is ready or asleep, but it did not answer the last rounds (`AbsenceTracker`). So it is not awaited."""
    MAY_RETURN = "may_return"
    """It went from ready to resting, or was not ready when the round opened. It may return in time."""
    RETURNED = "returned"
    """It was away and is back. Because it missed the last rounds, its return does not extend the round's wait."""
    DROPPED_OUT = "dropped_out"
    """It has disconnected on purpose, cannot train, is revoked, or has reconnected only to rest."""
    ANSWERED = "answered"
    """It has sent an update, a decline or a proposal. This state is final."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Participant:
    """One invited device or child gateway. The defaults describe a member that the round has not heard from.

    Attributes:
        state: what the round expects from the member.
        is_delayed: whether an awaited member has been asleep or in a long transfer.
        is_reading: whether an awaited member started training late because it had to read its examples.
        is_occasional: whether a returning member routinely comes back within a round's deadline.
        is_ready: whether the member can train now.
        ready_at: when the member last became ready, in unix milliseconds; None if that has not happened during the
            round.
        was_present: whether the member has been ready or asleep in this round.
        has_left: whether the member left while it was awaited. Without an answer, that counts as a missed round.
        rejection: why the member's last message was rejected, or its update withdrawn; empty otherwise.
    """

    state: ParticipantState = ParticipantState.DROPPED_OUT
    is_delayed: bool = False
    is_reading: bool = False
    is_occasional: bool = False
    is_ready: bool = False
    ready_at: Milliseconds | None = None
    was_present: bool = False
    has_left: bool = False
    rejection: str = ""

    @property
    def is_expected(self) -> bool:
        """Whether it is awaited or has answered."""
        return self.state in (ParticipantState.AWAITED, ParticipantState.ANSWERED)

    @property
    def is_returning(self) -> bool:
        """Whether it may return, or has returned without being awaited."""
        return self.state in (ParticipantState.MAY_RETURN, ParticipantState.RETURNED)

    def after_answer(self) -> Participant:
        """Return the record after an accepted answer."""
        return self._moved_to(ParticipantState.ANSWERED)

    def after_presence(
        self, presence: MemberState | None, transfer: str, *, may_await: bool, now: Milliseconds
    ) -> Participant:
        """Return the record after a new presence.

        Args:
            presence: the state that the member reports; None if it was removed or revoked.
            transfer: the member's `Presence.transfer`.
            may_await: whether the member answered recent rounds reliably enough for this round to wait for it.
            now: unix milliseconds.
        """
        is_present = presence in (MemberState.READY, MemberState.SLEEPING)
        new = replace(self, was_present=self.was_present or is_present)
        if self.state is ParticipantState.ANSWERED:
            return new

        new = new._moved_to(self._next_state(presence, may_await=may_await))
        if self.state is ParticipantState.AWAITED and new.state is not ParticipantState.AWAITED:
            new = replace(new, has_left=True)

        if presence is not MemberState.READY:
            new = replace(new, is_ready=False)
        elif not self.is_ready:
            new = replace(new, is_ready=True, ready_at=now)

        if new.state is not ParticipantState.AWAITED:
            return new
        # The delay flags stay set after their cause ends, because training started late. A lost device loses them.
        if presence is MemberState.LOST:
            return replace(new, is_delayed=False, is_reading=False)
        if transfer == READING_DATA:
            return replace(new, is_reading=True)
        if presence is MemberState.SLEEPING or transfer:
            return replace(new, is_delayed=True)
        return new

    def _next_state(self, presence: MemberState | None, *, may_await: bool) -> ParticipantState:
        match presence:
            # Sleeping members are awaited too: after a start, the queued plan arrives before their retained presence.
            case MemberState.READY | MemberState.SLEEPING:
                if may_await or self.state is ParticipantState.AWAITED:
                    return ParticipantState.AWAITED
                if self.is_returning:
                    return ParticipantState.RETURNED
                return ParticipantState.UNRESPONSIVE
            case MemberState.LOST:
                return self.state
            case MemberState.RESTING:
                if self.is_ready or self.is_returning:
                    return ParticipantState.MAY_RETURN
                return ParticipantState.DROPPED_OUT
            case MemberState.DISCONNECTED | MemberState.NOT_READY | None:
                return ParticipantState.DROPPED_OUT
            case _:
                assert_never(presence)

    def _moved_to(self, state: ParticipantState) -> Participant:
        """Return the record in another state, and clear the flags that do not apply in that state."""
        new = replace(self, state=state)
        if state is not ParticipantState.AWAITED:
            new = replace(new, is_delayed=False, is_reading=False)
        if not new.is_returning:
            new = replace(new, is_occasional=False)
        return new


@dataclass(slots=True, kw_only=True)
class Tally:
    """The number of members in each state, and with each flag set. ``returning`` includes `RETURNED`."""

    answered: int = 0
    awaited: int = 0
    unresponsive: int = 0
    returning: int = 0
    delayed: int = 0
    reading: int = 0
    occasional: int = 0
    present: int = 0

    @property
    def expected(self) -> int:
        """The number of members that are awaited or have answered."""
        return self.answered + self.awaited

    def add(self, member: Participant, times: int = 1) -> None:
        """Count a record; ``times=-1`` removes it again."""
        self.answered += times * (member.state is ParticipantState.ANSWERED)
        self.awaited += times * (member.state is ParticipantState.AWAITED)
        self.unresponsive += times * (member.state is ParticipantState.UNRESPONSIVE)
        self.returning += times * member.is_returning
        self.delayed += times * member.is_delayed
        self.reading += times * member.is_reading
        self.occasional += times * member.is_occasional
        self.present += times * member.was_present
