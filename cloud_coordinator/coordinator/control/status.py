"""Report the coordinator's status to operators."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from fleetfed.cloud_coordinator.coordinator.control import report
from fleetfed.cloud_coordinator.coordinator.fleet import KnownFleet
from fleetfed.cloud_coordinator.coordinator.round_archive import RoundArchive
from fleetfed.cloud_coordinator.coordinator.round_planner import RoundPlanner
from fleetfed.cloud_coordinator.coordinator.state_machine import CoordinatorMachine
from fleetfed.cloud_coordinator.coordinator.status import StatusPublisher
from fleetfed.cloud_coordinator.coordinator.trust import TrustPublisher
from fleetfed.shared.control import awaited
from fleetfed.shared.control.replies import Empty, RoundStatus, RunSummary
from fleetfed.shared.control.tables import to_table
from fleetfed.shared.monitoring.counters import Counters
from fleetfed.shared.wire.messages import Status


@dataclass(kw_only=True)
class StatusReporter:
    """Builds the replies that describe the current run.

    Attributes:
        rejected: The rejected messages, by reason.
        warnings: Returns the current warnings. Empty ones are ignored.
    """

    machine: CoordinatorMachine
    fleet: KnownFleet
    planner: RoundPlanner
    archive: RoundArchive
    trust: TrustPublisher
    rejected: Counters
    clock: Callable[[], int]
    publisher: StatusPublisher
    warnings: Callable[[], Iterable[str]]

    def summary(self) -> RunSummary:
        """Return the progress of the current run."""
        return self._summary(self.publisher.current())

    def full(self) -> RoundStatus:
        """Return the reply to ``round.status``."""
        status, ready, run, now = self.publisher.current(), self.fleet.summary(), self.machine.run, self.clock()
        return RoundStatus(
            **vars(self._summary(status)),
            accepted=status.accepted,
            expected=status.expected,
            deadline=status.deadline,
            next_round=status.next_round,
            evaluating=bool(run.evaluation),
            gateways_ready=len(ready.gateways),
            devices_ready=ready.devices,
            devices_needed=self.machine.needed,
            devices_not_ready=self.fleet.problems(),
            rejected=self.rejected.snapshot(),
            awaited=awaited.awaited(status, now=now),
            absent=awaited.absent(status),
            trust=report.trust_status(self.trust.store.status(now)),
            warnings=tuple(filter(None, self.warnings())),
            policy_gaps=tuple(self.planner.policy_gaps(run.config)),
            settings=to_table(run.config),
            privacy=self.archive.promise() or Empty(),
            history=tuple(map(report.history_row, self.archive.history)),
        )

    def _summary(self, status: Status) -> RunSummary:
        return RunSummary(
            state=status.state,
            waiting_for=status.waiting_for,
            round=status.round,
            version=status.version,
            made=status.made,
            rounds=status.rounds,
            target=self.machine.run.config.target,
            below_cohort=status.below_cohort,
        )
