"""Keep one record for each member that a round invites. No I/O."""

from __future__ import annotations

from collections.abc import Callable, ItemsView, Iterable, Mapping, Set
from dataclasses import replace
from typing import Final

from fleetfed.gateway.round.participant import Participant, ParticipantState, Tally
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.node.absence import AbsenceTracker
from fleetfed.shared.wire.messages import MemberState

_UNKNOWN_PARTICIPANT: Final = Participant()


class Participants:
    """The records of one kind of member (devices, or gateways below) in one round.

    Args:
        absences: which members missed the last rounds.
        present: members that are ready or asleep as the round opens.
        answered: members that have answered already, according to the journal.
        delayed: present members that are asleep or in a long transfer.
        away: members that are not ready but may return, and whether each routinely returns in time. Sleeping members
            are also in ``present``.
        is_invited: whether the plan invites a member. The presence of other members is ignored.

    Attributes:
        tally: the number of members in each state. Every message needs it, so it is updated incrementally.
        last_answer: when the last answer came, in unix milliseconds; 0 for none.
        last_start: the last time that an awaited member first became ready in this round; 0 for never.
    """

    def __init__(
        self,
        absences: AbsenceTracker,
        *,
        present: Set[str],
        answered: Iterable[str] = (),
        delayed: Set[str] = frozenset(),
        away: Mapping[str, bool] | None = None,
        is_invited: Callable[[str], bool] = lambda _: True,
    ) -> None:
        self._absences = absences
        self._is_invited = is_invited
        self._records: dict[str, Participant] = {}
        self.tally = Tally()
        self.last_answer = 0
        self.last_start = 0

        away = away or {}
        for name in filter(is_invited, sorted({*present, *away})):
            if name in present and absences.awaits(name):
                member = Participant(state=ParticipantState.AWAITED, is_delayed=name in delayed)
            elif name in away:
                member = Participant(state=ParticipantState.MAY_RETURN, is_occasional=away[name])
            else:
                member = Participant(state=ParticipantState.UNRESPONSIVE)
            self._put(name, replace(member, was_present=name in present, is_ready=name not in away))
        for name in answered:
            self._put(name, self.get(name).after_answer())

    def get(self, name: str) -> Participant:
        """Return a member's record. An unknown member counts as gone."""
        return self._records.get(name, _UNKNOWN_PARTICIPANT)

    def items(self) -> ItemsView[str, Participant]:
        """Return each member's name and record."""
        return self._records.items()

    def expected(self) -> set[str]:
        """Return the members that are awaited or have answered."""
        return {name for name, member in self.items() if member.is_expected}

    def record_answer(self, name: str, now: Milliseconds) -> None:
        """Record an accepted answer."""
        self._put(name, self.get(name).after_answer())
        self.last_answer = now

    def record_presence(self, name: str, presence: MemberState | None, transfer: str, now: Milliseconds) -> None:
        """Record a new presence. `Participant.after_presence` describes the arguments."""
        if not self._is_invited(name):
            return
        old = self.get(name)
        new = old.after_presence(presence, transfer, may_await=self._absences.awaits(name), now=now)
        # Only the first start counts, so that a device that keeps restarting cannot hold up the round.
        is_first_start = old.ready_at is None and new.ready_at is not None
        if is_first_start and new.state is ParticipantState.AWAITED:
            self.last_start = now
        if new != old:
            self._put(name, new)

    def record_rejection(self, name: str, reason: str) -> None:
        """Record why an expected member's message was rejected, or its update withdrawn."""
        member = self.get(name)
        if member.is_expected:
            self._put(name, replace(member, rejection=str(reason)))

    def record_absences(self, *, had_time: bool, unhelpful: Set[str] = frozenset()) -> None:
        """Record which members missed the round. Call this once, as the round closes.

        Args:
            had_time: whether the awaited members had their full time. Otherwise they may have been about to answer.
            unhelpful: members whose declines left the sum short of its cohort. They count as having missed the round.
        """
        answered = set()
        silent = set()
        missed = set()
        for name, member in self.items():
            if member.state is ParticipantState.ANSWERED and name not in unhelpful:
                answered.add(name)
                continue
            if member.was_present:
                silent.add(name)
            is_overdue = had_time and member.state is ParticipantState.AWAITED
            if is_overdue or member.has_left or name in unhelpful:
                missed.add(name)
        self._absences.record_round(answered=answered, silent=silent, missed=missed)

    def _put(self, name: str, member: Participant) -> None:
        self.tally.add(self.get(name), times=-1)
        self.tally.add(member)
        self._records[name] = member
