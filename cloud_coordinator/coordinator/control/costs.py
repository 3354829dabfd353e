"""Answer the query for the costs of rounds."""

from __future__ import annotations

from dataclasses import dataclass, replace

from fleetfed.cloud_coordinator.coordinator.config import CostConfig
from fleetfed.cloud_coordinator.coordinator.control import report
from fleetfed.cloud_coordinator.coordinator.observers.costs import price_costs
from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.cloud_coordinator.coordinator.training.versions import Versions
from fleetfed.shared import schema
from fleetfed.shared.control.commands import ListCosts
from fleetfed.shared.control.replies import CostPage, Prices
from fleetfed.shared.control.tables import to_table
from fleetfed.shared.wire.metric import Metric


@dataclass(kw_only=True)
class CostCommands:
    """The ``round.costs`` command."""

    prices: CostConfig
    store: CoordinatorStore
    versions: Versions

    def page(self, query: ListCosts) -> CostPage:
        """Return a page of the costs by round, site or owner, and the total of all pages."""
        by = query.by.value
        size = report.MAX_PAGE_ROWS
        recent = self.versions.recent
        (total,) = self.store.costs(first=query.first, last=query.last)
        sums = self.store.costs(first=query.first, last=query.last, by=by, skip=query.skip, limit=size + 1)
        return CostPage(
            rows=tuple(replace(price_costs(row, self.prices), **{by: row[by]}) for row in sums[:size]),
            more=len(sums) > size,
            total=price_costs(total, self.prices),
            first=total["first"] or 0,
            last=total["last"] or 0,
            metric=self.versions.card(recent[0]).metric if recent else Metric.ACCURACY,
            prices=schema.build(Prices, to_table(self.prices)),
        )
