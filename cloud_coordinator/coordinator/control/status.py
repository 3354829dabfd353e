"""Report the coordinator's status to operators."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from fleetfed.cloud_coordinator.coordinator.control import report
from fleetfed.cloud_coordinator.coordinator.engine.status import StatusPublisher
from fleetfed.cloud_coordinator.coordinator.machine.state_machine import CoordinatorMachine
from fleetfed.cloud_coordinator.coordinator.members.fleet import KnownFleet
from fleetfed.cloud_coordinator.coordinator.members.sites import count_ready_gateways
from fleetfed.cloud_coordinator.coordinator.publishing.trust import TrustPublisher
from fleetfed.cloud_coordinator.coordinator.round.active import ActiveRound
from fleetfed.cloud_coordinator.coordinator.round.archive import RoundArchive
from fleetfed.cloud_coordinator.coordinator.storage.history import history_row
from fleetfed.cloud_coordinator.coordinator.training.versions import Versions
from fleetfed.shared.control import awaited
from fleetfed.shared.control.replies import Empty, RoundStatus, RunSummary
from fleetfed.shared.control.tables import to_table
from fleetfed.shared.monitoring.counters import Counters
from fleetfed.shared.wire.messages import Status


@dataclass(kw_only=True)
class StatusReporter:
    """Builds the replies that describe the current run.

    Attributes:
        rejected: The number of rejected messages, by reason.
        warnings: Returns the current warnings. Empty ones are ignored.
    """

    machine: CoordinatorMachine
    fleet: KnownFleet
    versions: Versions
    active: ActiveRound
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
        status = self.publisher.current()
        ready = self.fleet.summary()
        run = self.machine.run
        now = self.clock()
        optimizer = self.versions.optimizer_for(run.config)
        return RoundStatus(
            **vars(self._summary(status)),
            accepted=status.accepted,
            expected=status.expected,
            deadline=status.deadline,
            next_round=status.next_round,
            evaluating=bool(run.measurement),
            evaluation_problem=self.machine.measurement_rejected,
            gateways_ready=count_ready_gateways(self.publisher.sites.observe(now)),
            devices_ready=ready.devices,
            devices_needed=0 if status.nothing_to_train else self.machine.devices_needed,
            devices_not_ready=self.fleet.problems(),
            rejected=self.rejected.snapshot(),
            awaited=awaited.describe_awaited(status, now=now),
            absent=awaited.describe_absent(status),
            sites_not_ready=status.sites_not_ready,
            nothing_to_train=status.nothing_to_train,
            trust=report.trust_status(self.trust.store.status(now)),
            warnings=tuple(filter(None, self.warnings())),
            policy_gaps=tuple(self.active.modes.policy_gaps(run.config, self.active.updates)),
            server_optimizer=optimizer.name if optimizer else "",
            server_optimizer_reason=optimizer.reason if optimizer else "",
            settings=to_table(run.config),
            privacy=self.active.modes.budget.statement(self.machine.last_round) or Empty(),
            history=tuple(map(history_row, self.archive.history)),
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
