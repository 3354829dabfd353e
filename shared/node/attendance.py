"""Decide which members a round waits for: absent ones are still invited, but no longer awaited. No I/O.

Every tier uses the same rule for the members that it serves: a gateway for its devices and for the gateways below it,
the coordinator for its gateways. After n rounds that waited for a member in vain, the next 2^(n-1) - 1 do not wait for
it (0, 1, 3, 7 ... 63): one that never answers is awaited in rounds 1, 2, 4, 8, 16 and 32 of the first 32.

One answer makes a member awaited again at once, and after five in a row its misses no longer count. A member that
misses another round before that is unsteady: one answer is then not enough, because a member that answers every second
round would hold up all the others.

The record is in memory only. A node that restarts waits for each absent member once more.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Set
from dataclasses import dataclass
from typing import Final

from fleetfed.shared.wire import limits
from fleetfed.shared.wire.messages import DeviceCount, MissingAnswer

_MAX_MISSED: Final = 7
"""Misses that count: a member that missed this many is awaited in every 64th round."""
_STEADY: Final = 5
"""Answers in a row after which a member's absence is forgotten."""


@dataclass(slots=True)
class _Absence:
    """A member that missed a round and has not answered `_STEADY` in a row since.

    Attributes:
        missed: number of rounds that waited for it in vain.
        rest: number of upcoming rounds that do not wait for it.
        answers: how many rounds in a row it has answered since.
        unsteady: whether it missed a round after it had answered one.
        recalled: whether its return has ended a rest already.
    """

    missed: int = 0
    rest: int = 0
    answers: int = 0
    unsteady: bool = False
    recalled: bool = False


class Attendance:
    """Remembers which members of one site missed the last rounds.

    Args:
        limit: maximum number of absent members to remember. Beyond it, the oldest are awaited again.
    """

    def __init__(self, *, limit: int = limits.MAX_COHORT) -> None:
        self._limit = limit
        self._absences: dict[str, _Absence] = {}

    def awaits(self, member: str) -> bool:
        """Return whether an open round waits for this member's answer."""
        absence = self._absences.get(member)
        return absence is None or not absence.rest

    def absent(self) -> list[str]:
        """Return the members that rounds do not wait for at present."""
        return [member for member, absence in self._absences.items() if absence.rest]

    def member_returned(self, member: str) -> None:
        """Await a member again after it has reported that it is ready.

        Presence is unsigned and free to send, so this works once per absence. After that, only answers do.
        """
        absence = self._absences.get(member)
        if absence is not None and absence.rest and not absence.recalled:
            absence.rest = 0
            absence.recalled = True

    def await_everyone(self) -> None:
        """Await every member in the next round, for example because new settings may suit those that were absent."""
        for absence in self._absences.values():
            absence.rest = 0

    def record_round(self, *, answered: Set[str], silent: Set[str], missed: Set[str]) -> None:
        """Record who answered a round.

        Args:
            answered: members that sent an update, a decline or a proposal in time.
            silent: all others that were invited.
            missed: those of them that the round waited for until its deadline.
        """
        # More members are missing than answered, so the site or its broker is at fault and no member is marked. If this
        # persists, they become absent anyway.
        outage = len(missed - self._absences.keys()) > len(answered)
        for member, absence in list(self._absences.items()):
            absence.rest = max(0, absence.rest - 1)
            if member in answered:
                self._answer(member, absence)
            elif member in silent:
                absence.unsteady |= absence.answers > 0
                absence.answers = 0
        for member in sorted(missed):
            self._miss(member, excused=outage)

    def _answer(self, member: str, absence: _Absence) -> None:
        absence.answers += 1
        if absence.answers >= _STEADY:
            del self._absences[member]
        elif not absence.unsteady:
            absence.rest = 0

    def _miss(self, member: str, *, excused: bool) -> None:
        if member not in self._absences and len(self._absences) >= self._limit:
            del self._absences[next(iter(self._absences))]
        absence = self._absences.setdefault(member, _Absence())
        if not excused:
            absence.missed = min(absence.missed + 1, _MAX_MISSED)
            absence.rest = 2 ** (absence.missed - 1) - 1


def longest_absence(deadline: float) -> float:
    """Return the absence from which a round no longer counts on a device; both are in milliseconds.

    Two deadlines let a device skip one round, and let a dead site delay only two.
    """
    return 2 * deadline


def may_return(away: int, deadline: float) -> bool:
    """Return whether a round counts on a device that has been away for so long; both are in milliseconds."""
    return away < longest_absence(deadline)


def missing_below(
    own: Iterable[MissingAnswer], below: Mapping[str, DeviceCount], *, round: int
) -> tuple[MissingAnswer, ...]:
    """Name members of a subtree that have not answered a round, the awaited ones first.

    Args:
        own: those of the node's own site.
        below: the last device count of each gateway there that is ready. A gateway that is itself waiting is replaced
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
    named = [each for each in own if each.member not in waiting_gateways]
    named.extend(from_below)
    named.sort(key=lambda each: (not each.until, each.site, each.member))
    return tuple(named[: limits.MAX_MISSING])
