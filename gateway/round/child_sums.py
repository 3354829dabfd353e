"""Decide how long a gateway waits for the sums of its child gateways. No I/O."""

from __future__ import annotations

from typing import Final

from fleetfed.gateway.round.closing import IMMEDIATELY_MS
from fleetfed.gateway.round.saved_round import SavedRound
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.node.absence import AbsenceTracker
from fleetfed.shared.wire.messages import Plan

ABSENT_CHILD_WAIT_PER_LEVEL_MS: Final = 10_000
"""A child whose last sums were missing gets this long, so that it counts again as soon as it works."""


class ChildSums:
    """The wait for the sums from below, from the commit until the gateway makes its reveal.

    Args:
        record: a round that has its commit.
        absences: which child gateways owed their sums in the last rounds.
        level: the gateway's height in the tree.
        direct: whether the gateway reports directly to the coordinator.
        now: when the commit arrived, or the round resumed after a restart; in unix milliseconds.

    Attributes:
        missing: the child gateways with committed updates whose reveals have not arrived.
    """

    def __init__(
        self, record: SavedRound, absences: AbsenceTracker, *, level: int, direct: bool, now: Milliseconds
    ) -> None:
        assert record.commit is not None
        self.missing = record.missing_children()
        self._record = record
        self._absences = absences
        level = max(1, level)
        self._deadline = sums_deadline(record.plan, level, direct=direct, committed=record.commit.issued_at, now=now)
        self._absent_deadline = min(self._deadline, now + level * ABSENT_CHILD_WAIT_PER_LEVEL_MS)

    @property
    def ends_at(self) -> Milliseconds:
        """When the gateway reveals if nothing more arrives, in unix milliseconds."""
        if not self.missing:
            return IMMEDIATELY_MS
        return self._deadline if any(map(self._absences.awaits, self.missing)) else self._absent_deadline

    def record_absences(self, gateway: str) -> None:
        """Record which children of ``gateway`` missed the round. Call this once, as the wait ends."""
        answered = {name for name, child in self._record.children.items() if child.reveal is not None}
        # The gateway counts itself, or the failure of an only child would be excused as an outage.
        answered.add(gateway)
        missed = set(filter(self._absences.awaits, self.missing))
        self._absences.record_round(answered=answered, silent=self.missing, missed=missed)


def sums_deadline(plan: Plan, level: int, *, direct: bool, committed: Milliseconds, now: Milliseconds) -> Milliseconds:
    """Return until when a gateway at height ``level`` waits for sums. Each tier gets an equal share of the time left.

    Args:
        plan, level, direct, now: as for `ChildSums`.
        committed: when the coordinator signed the commit, in unix milliseconds.
    """
    # The plan's number is too low if a tier has only just connected.
    tiers = max(plan.tiers, level + 1 if direct else level + 2)
    parent_deadline = committed + (plan.expires - committed) * (level + 1) // tiers
    if not direct and now < parent_deadline:
        # The parent may have had the commit for longer. A gateway that starts late must still reveal before it.
        return now + (parent_deadline - now) * level // (level + 1)
    return now + (plan.expires - now) * level // tiers
