"""Evaluation rounds: store the latest version's metrics on the devices' held-out examples."""

from __future__ import annotations

import logging
from dataclasses import dataclass, replace

from fleetfed.cloud_coordinator.coordinator.context import Context
from fleetfed.cloud_coordinator.coordinator.machine import events
from fleetfed.cloud_coordinator.coordinator.purposes.model import LatestModel
from fleetfed.cloud_coordinator.coordinator.round.purpose import Finish, PurposeHandler
from fleetfed.cloud_coordinator.coordinator.round.result import ClosedRound
from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.cloud_coordinator.coordinator.training.plan import evaluation_purpose
from fleetfed.shared.wire.messages import EvaluatePurpose, Outcome

_log = logging.getLogger(__name__)


@dataclass(kw_only=True, eq=False)
class EvaluationRounds(PurposeHandler):
    """The handler of `EvaluatePurpose`."""

    context: Context
    latest: LatestModel

    def purpose(self, config: RoundConfig, request: events.MeasurementRequested | None) -> EvaluatePurpose:
        """Ask the devices to measure the latest version."""
        latest = self.latest
        return evaluation_purpose(
            latest.under_policy(config),
            base=latest.version,
            card=latest.card,
            history=latest.history,
            analytics=latest.analytics(config, trains=False),
        )

    async def finish(self, closed: ClosedRound) -> Finish:
        """Read the metrics from the sum."""
        # The total needs no range check: each partial sum was checked, and their bounds add up.
        reports = self.latest.reports(closed, closed.sum.total().meta())
        version = reports.base.version
        meta = reports.agreed
        row = reports.metrics.row(reports.measured) | {"evaluates": version, "holdout_examples": meta.holdout_examples}

        def store() -> events.MeasurementStored:
            if reports.of_fleet:
                self.latest.registry.add_metrics(reports.measured)
            _log.info("round %d: %d devices evaluated version %d", closed.record.number, meta.count, version)
            return events.MeasurementStored()

        return Finish(replace(closed, reports=reports).ended(Outcome.EVALUATED, row, now=self.context.clock()), store)
