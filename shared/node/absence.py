"""Decide which members a round waits for: absent ones are still invited, but no longer awaited. No I/O.

Every tier uses the same rule for the members that it serves: a gateway for its devices and for its child gateways,
the coordinator for its gateways. After a member has missed n rounds that waited for it, the next 2^(n-1) - 1 rounds (0,
1, 3, 7 ... 63) do not wait for it. So a member that never answers is awaited in rounds 1, 2, 4, 8, 16 and 32 of the
first 32.

One answer makes a member awaited again at once, and after five in a row its misses no longer count. A member that
misses another round before that is unsteady: one answer is then not enough, because a member that answers every second
round would delay the rounds in between.

The record is in memory only. A node that restarts waits for each absent member once more.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Set
from dataclasses import dataclass
from typing import Final

from fleetfed.shared.wire import limits
from fleetfed.shared.wire.messages import DeviceCount, MissingAnswer

_MAX_COUNTED_MISSED_ROUNDS: Final = 7
"""A member that has missed this many rounds is awaited in every 64th round."""
_ANSWERS_TO_CLEAR_ABSENCE: Final = 5
"""After answering this many rounds in a row, a member's earlier misses no longer count."""


@dataclass(slots=True)
class _Absence:
    """A member that missed a round and has not answered `_ANSWERS_TO_CLEAR_ABSENCE` rounds in a row since.

    Attributes:
        missed: number of rounds that waited for the member and got no answer.
        rounds_to_skip: number of upcoming rounds that do not wait for it.
        answers: how many rounds in a row the member has answered since its last miss.
        unsteady: whether it missed a round after it had answered one.
        was_recalled: whether its presence has already made rounds wait for it again.
    """

    missed: int = 0
    rounds_to_skip: int = 0
    answers: int = 0
    unsteady: bool = False
    was_recalled: bool = False


class AbsenceTracker:
    """Remembers which members of one site missed the last rounds.

    Args:
        limit: maximum number of absent members to remember. Beyond it, the oldest are awaited again.
    """

    def __init__(self, *, limit: int = limits.MAX_COHORT_DEVICES) -> None:
        self._limit = limit
        self._absences: dict[str, _Absence] = {}

    def awaits(self, member: str) -> bool:
        """Return whether an open round waits for this member's answer."""
        absence = self._absences.get(member)
        return absence is None or not absence.rounds_to_skip

    def absent(self) -> list[str]:
        """Return the members that rounds do not wait for at present."""
        return [member for member, absence in self._absences.items() if absence.rounds_to_skip]

    def member_returned(self, member: str) -> None:
        """Await a member again after it has reported that it is ready.

        Presence is unsigned and free to send, so this works once per absence. After that, the member must answer a
        round.
        """
        absence = self._absences.get(member)
        if absence is not None and absence.rounds_to_skip and not absence.was_recalled:
            absence.rounds_to_skip = 0
            absence.was_recalled = True

    def await_everyone(self) -> None:
        """Await every member in the next round, for example because new settings may suit those that were absent."""
        for absence in self._absences.values():
            absence.rounds_to_skip = 0

    def record_round(self, *, answered: Set[str], silent: Set[str], missed: Set[str]) -> None:
        """Record who answered a round.

        Args:
            answered: members that sent an update, a decline or a proposal in time.
            silent: invited members that did not answer.
            missed: the silent members that the round waited for until its deadline.
        """
        # If more members are newly missing than answered, the site or its broker is probably at fault, so no miss is
        # counted. If the outage persists, the members are no longer newly missing, and their misses count.
        is_outage = len(missed - self._absences.keys()) > len(answered)
        for member, absence in list(self._absences.items()):
            absence.rounds_to_skip = max(0, absence.rounds_to_skip - 1)
            if member in answered:
                self._record_answer(member, absence)
            elif member in silent:
                absence.unsteady |= absence.answers > 0
                absence.answers = 0
        for member in sorted(missed):
            self._record_miss(member, excused=is_outage)

    def _record_answer(self, member: str, absence: _Absence) -> None:
        absence.answers += 1
        if absence.answers >= _ANSWERS_TO_CLEAR_ABSENCE:
            del self._absences[member]
        elif not absence.unsteady:
            absence.rounds_to_skip = 0

    def _record_miss(self, member: str, *, excused: bool) -> None:
        if member not in self._absences and len(self._absences) >= self._limit:
            del self._absences[next(iter(self._absences))]
        absence = self._absences.setdefault(member, _Absence())
        if not excused:
            absence.missed = min(absence.missed + 1, _MAX_COUNTED_MISSED_ROUNDS)
            absence.rounds_to_skip = 2 ** (absence.missed - 1) - 1


def max_absence_ms(deadline_ms: float) -> float:
    """Return how long a device may be away before rounds stop expecting it.

    With twice the deadline, a device can skip one round, and a dead site delays only two rounds.
    """
    return 2 * deadline_ms


def may_return(away_ms: int, deadline_ms: float) -> bool:
    """Return whether a round still expects a device that has been away for this long."""
    return away_ms < max_absence_ms(deadline_ms)


def missing_below(
    local: Iterable[MissingAnswer], below: Mapping[str, DeviceCount], *, round: int
) -> tuple[MissingAnswer, ...]:
    """Name members of a subtree that have not answered a round, the awaited ones first.

    Args:
        local: the missing members of the node's own site.
        below: the last device count of each child gateway that is ready. A gateway that is itself waiting is replaced
            by the members that it waits for.
        round: the open round; 0 for none.
    """
    waiting_gateways = set()
    from_below = []
    for gateway, device_count in below.items():
        is_in_round = round != 0 and device_count.round == round
        for answer in device_count.missing:
            if not answer.until:
                from_below.append(answer)
            elif is_in_round:
                from_below.append(answer)
                waiting_gateways.add(gateway)
    missing = [answer for answer in local if answer.member not in waiting_gateways]
    missing.extend(from_below)
    missing.sort(key=lambda answer: (not answer.until, answer.site, answer.member))
    return tuple(missing[: limits.MAX_LISTED_MISSING_MEMBERS])
