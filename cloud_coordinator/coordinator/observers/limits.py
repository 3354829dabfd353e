"""Record what limited each round's updates, and warn about limits that last."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass

from fleetfed.cloud_coordinator.coordinator.members.quarantine_list import QuarantineList
from fleetfed.cloud_coordinator.coordinator.round.observer import Findings, Observer
from fleetfed.cloud_coordinator.coordinator.round.result import ClosedRound
from fleetfed.cloud_coordinator.coordinator.storage.tables import RoundRecord
from fleetfed.cloud_coordinator.coordinator.training.limits import update_limits
from fleetfed.cloud_coordinator.coordinator.training.versions import Versions
from fleetfed.shared.control.limits import Limit, limit_warnings

_log = logging.getLogger(__name__)


@dataclass(kw_only=True, eq=False)
class LimitObserver(Observer):
    """Keeps its state in the history, so warnings survive a restart.

    Attributes:
        history: The last finished rounds, oldest first.
        releases: The release gate.
    """

    history: Sequence[RoundRecord]
    quarantine: QuarantineList
    releases: Observer
    versions: Versions

    def record(self, result: ClosedRound) -> Findings:
        """Add the limits to the row of a round that made a version."""
        if result.made is None:
            return Findings()
        card = self.versions.card(self.versions.recent[0])
        found = [*result.made.limits, *update_limits(result.plan.train, result.made.meta, result.config, card)]
        if result.updates.outliers(result.exchanges):
            found.append(Limit.OUTLIERS)
        if any(not each.by for each in self.quarantine.current.quarantined.values()):
            found.append(Limit.QUARANTINE)
        for warning in sorted(set(limit_warnings([*self._earlier(), found])) - set(self.warnings())):
            _log.warning("round %d: %s", result.record.number, warning)
        if any(self.releases.warnings()):
            found.append(Limit.RELEASE)
        return Findings(report={"limits": [each.value for each in found]} if found else {})

    def warnings(self) -> list[str]:
        """Return the warnings about the recent rounds."""
        return limit_warnings(self._earlier())

    def _earlier(self) -> list[set[str]]:
        # The release gate has a more precise warning of its own.
        return [set(each.report.get("limits", ())) - {Limit.RELEASE} for each in self.history if each.version]
