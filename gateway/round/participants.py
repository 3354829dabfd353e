"""Track which members a round waits for, and which have answered. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Set

from fleetfed.shared.node.attendance import Attendance


class Participants:
    """Members of one kind (devices, or gateways below) in one round.

    Args:
        invited: connected members that the plan selects, as the round opens.
        answered: members that have answered already, according to the journal.
        attendance: which members missed the last rounds.

    Attributes:
        expected: members that have answered, or that the round waits for.
        awaited: members that the round waits for.
        absent: members that are invited, and that the round does not wait for.
        last_answer: when the last answer came, in unix milliseconds; 0 for none.
    """

    def __init__(self, invited: Iterable[str], answered: Iterable[str], attendance: Attendance) -> None:
        self._answered = set(answered)
        self._attendance = attendance
        self._invited = set(invited)
        self._left: set[str] = set()
        self.last_answer = 0
        self.expected = {member for member in self._invited if attendance.awaits(member)} | self._answered
        self.awaited = self.expected - self._answered
        self.absent = self._invited - self.expected

    def __bool__(self) -> bool:
        return bool(self._invited or self.expected)

    def record_answer(self, member: str, now: int) -> None:
        """Record an accepted answer."""
        self.expected.add(member)
        self._answered.add(member)
        self.awaited.discard(member)
        self.absent.discard(member)
        self.last_answer = now

    def join(self, member: str) -> None:
        """Add a selected member that became ready during the round."""
        self._invited.add(member)
        if member in self.expected:
            return
        if self._attendance.awaits(member):
            self.expected.add(member)
            self.awaited.add(member)
            self.absent.discard(member)
        else:
            self.absent.add(member)

    def leave(self, member: str) -> None:
        """Stop waiting for a member that disconnected or was revoked."""
        self.absent.discard(member)
        if member in self.awaited:
            self.awaited.discard(member)
            self.expected.discard(member)
            self._left.add(member)

    def round_over(self, *, in_vain: bool, unhelpful: Set[str] = frozenset()) -> None:
        """Record in the attendance which members missed the round.

        Args:
            in_vain: whether the round waited until its deadline. If a quorum closed it earlier, the missing members may
                have been about to answer. Members that left while they were awaited have missed it in any case.
            unhelpful: members whose declines made the training of others useless. They have missed the round too.
        """
        answered = self._answered - unhelpful
        missed = (self._left | self.awaited if in_vain else self._left).union(unhelpful) - answered
        self._attendance.record_round(answered=answered, silent=self._invited - answered, missed=missed)
