"""Notify the state machine when members connect, disconnect or are revoked."""

from __future__ import annotations

import logging
from dataclasses import dataclass, replace

from fleetfed.cloud_coordinator.coordinator.engine.executor import InstructionExecutor
from fleetfed.cloud_coordinator.coordinator.engine.status import StatusPublisher
from fleetfed.cloud_coordinator.coordinator.machine import events
from fleetfed.cloud_coordinator.coordinator.machine.state_machine import CoordinatorMachine
from fleetfed.cloud_coordinator.coordinator.members.fleet import KnownFleet
from fleetfed.cloud_coordinator.coordinator.publishing.lag import Lag
from fleetfed.cloud_coordinator.coordinator.shared_state import SharedState
from fleetfed.cloud_coordinator.coordinator.training.versions import Versions
from fleetfed.shared.wire.messages import Revocations

_log = logging.getLogger(__name__)


@dataclass(kw_only=True, eq=False)
class Membership:
    """Propagates changes in the fleet's membership to the components that depend on it."""

    fleet: KnownFleet
    lag: Lag
    versions: Versions
    machine: CoordinatorMachine
    executor: InstructionExecutor
    status: StatusPublisher
    shared: SharedState

    def __post_init__(self) -> None:
        self._revoked = frozenset(self.shared.verifier.revocations.serials)

    def update(self) -> None:
        """Update everything that depends on presence, device counts or device lists, after one of them changed."""
        self.fleet.update_progress(self.machine.last_round)
        was_outdated = self.lag.outdated
        self.lag.outdated = self.fleet.newer_database(self.versions.latest_number)
        if self.lag.outdated and not was_outdated and not self.lag.behind:
            _log.warning("the coordinator is waiting for %s", self.lag.outdated)
        ahead = bool(self.lag.behind) or not self.lag.opens_rounds
        summary = replace(self.fleet.summary(), ahead=ahead)
        if summary != self.machine.fleet:
            self.executor.handle(summary)
        self.status.publish_soon()

    def revoke(self, message: bytes, revocations: Revocations) -> None:
        """Activate a verified revocation list, store and publish it, and remove the revoked members from this task."""
        self.shared.revoke(message, revocations)
        self.apply_revocations()

    def apply_revocations(self) -> None:
        """Remove the members that the verifier's list has revoked since the last call."""
        previous_serials = self._revoked
        serials = frozenset(self.shared.verifier.revocations.serials)
        self._revoked = serials
        if serials - previous_serials:
            self.executor.handle(events.CertificatesRevoked(len(serials - previous_serials)))
        if self.fleet.revoke(self.shared.verifier.revoked):
            self.update()
