"""Record what limited each round's updates, and warn about persistent limits."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass

from fleetfed.cloud_coordinator.coordinator.members.quarantine_list import QuarantineList
from fleetfed.cloud_coordinator.coordinator.observers.gate_warnings import GateWarnings
from fleetfed.cloud_coordinator.coordinator.round.observer import Findings, Observer
from fleetfed.cloud_coordinator.coordinator.round.result import ClosedRound
from fleetfed.cloud_coordinator.coordinator.storage.tables import RoundRecord
from fleetfed.cloud_coordinator.coordinator.training.limits import update_limits
from fleetfed.cloud_coordinator.coordinator.training.versions import Versions
from fleetfed.shared.control.limits import Limit, limit_warnings

_log = logging.getLogger(__name__)


@dataclass(kw_only=True, eq=False)
class LimitObserver(Observer):
    """Records the limits in the round history, so warnings survive a restart.

    Attributes:
        history: The last finished rounds, oldest first.
    """

    history: Sequence[RoundRecord]
    quarantine: QuarantineList
    gate: GateWarnings
    versions: Versions

    def record(self, result: ClosedRound) -> Findings:
        """Add the limits to the row of a round that made a version."""
        if result.new_version is None:
            return Findings()
        card = self.versions.card(self.versions.recent[0])
        limits = [
            *result.new_version.limits,
            *update_limits(result.plan.train, result.new_version.meta, result.config, card),
        ]
        if result.updates.outliers(result.exchanges):
            limits.append(Limit.OUTLIERS)
        if any(not entry.by for entry in self.quarantine.current.quarantined.values()):
            limits.append(Limit.QUARANTINE)
        for warning in sorted(set(limit_warnings([*self._earlier_limits(), limits])) - set(self.warnings())):
            _log.warning("round %d: %s", result.record.number, warning)
        if self.gate.needs_attention:
            limits.append(Limit.RELEASE)
        return Findings(report={"limits": [limit.value for limit in limits]} if limits else {})

    def warnings(self) -> list[str]:
        """Return the warnings about the recent rounds."""
        return limit_warnings(self._earlier_limits())

    def _earlier_limits(self) -> list[set[str]]:
        # The release gate has a more precise warning of its own.
        return [set(record.report.get("limits", ())) - {Limit.RELEASE} for record in self.history if record.version]
