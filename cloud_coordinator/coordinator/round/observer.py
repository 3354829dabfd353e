"""The interface of everything that consumes a round's result.

docs/contributing/extend.md shows how to add an observer.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from fleetfed.cloud_coordinator.coordinator.machine import events
from fleetfed.cloud_coordinator.coordinator.round.result import ClosedRound
from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.wire.analytics import AnalyticsQuery


@dataclass(frozen=True, slots=True, kw_only=True)
class Findings:
    """What an observer adds to the end of a round.

    Attributes:
        report: Entries for the round's row in the history. They must be JSON values.
        follow_up_events: Events for the state machine.
    """

    report: Mapping[str, object] = field(default_factory=dict)
    follow_up_events: Sequence[events.Event] = ()


class Observer(ABC):
    """Sees the result of every round, whatever its purpose and outcome. Only `record` is required."""

    def ask(self, query: AnalyticsQuery, config: RoundConfig, *, trains: bool) -> AnalyticsQuery:
        """Extend the next plan's analytics query with the measurements that `record` needs, and return it."""
        return query

    def left_out(self, config: RoundConfig) -> Collection[str]:
        """Return the devices that the next plan must exclude."""
        return ()

    async def prepare(self, result: ClosedRound) -> None:  # noqa: B027 - optional
        """Do slow work before the result is stored. It is not called for an aborted round."""

    @abstractmethod
    def record(self, result: ClosedRound) -> Findings:
        """Store what follows from the result. This runs in the round's last transaction, after its purpose's writes."""

    def warnings(self) -> Iterable[str]:
        """Return warnings for `fleetfed round status`. Empty ones are ignored."""
        return ()

    def next_deadline(self) -> int | None:
        """Return when to call `timer`, in unix milliseconds, or None."""
        return None

    def timer(self, now: Milliseconds) -> Sequence[events.Event]:
        """Do the work that `next_deadline` scheduled, and return events for the state machine."""
        return ()
