"""Keep the latest metrics per class and per site, for `fleetfed model metrics`."""

from __future__ import annotations

from dataclasses import dataclass

from fleetfed.cloud_coordinator.coordinator.context import Context
from fleetfed.cloud_coordinator.coordinator.round.observer import Findings, Observer
from fleetfed.cloud_coordinator.coordinator.round.result import ClosedRound
from fleetfed.cloud_coordinator.coordinator.training.metrics import METRICS, site_label, stored_report
from fleetfed.shared.wire import codec


@dataclass(kw_only=True, eq=False)
class MetricsObserver(Observer):
    """Stores the `MetricReport` of each round that measured a model."""

    context: Context

    def record(self, result: ClosedRound) -> Findings:
        """Replace the stored report. A gateway's sum covers all sites below it."""
        if (reports := result.reports) is None:
            return Findings()
        store, version = self.context.store, reports.base.version
        if result.made is not None:
            validation = result.made.validation
        else:
            known = stored_report(store).validation
            validation = known if known and known.version == version else None
        names = {each.gateway: sorted({member.site for member in each.contributors}) for each in result.exchanges}
        sites = {site_label(names[gateway]): each for gateway, each in result.sum.by_gateway().items()}
        store.put_document(METRICS, codec.encode(reports.metrics.report(version, reports.pooled, sites, validation)))
        return Findings()
