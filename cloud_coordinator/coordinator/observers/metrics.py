"""Keep the latest metrics per class and per site, for `fleetfed model metrics`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from fleetfed.cloud_coordinator.coordinator.context import Context
from fleetfed.cloud_coordinator.coordinator.round.observer import Findings, Observer
from fleetfed.cloud_coordinator.coordinator.round.result import ClosedRound
from fleetfed.cloud_coordinator.coordinator.storage.tables import RoundRecord
from fleetfed.cloud_coordinator.coordinator.training.metrics import METRICS_DOCUMENT, site_label, stored_report
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.metric import baseline_warnings

_MAX_SITES_PER_WARNING: Final = 10


@dataclass(kw_only=True, eq=False)
class MetricsObserver(Observer):
    """Stores the `MetricReport` of each round that measured a model.

    Attributes:
        history: The last finished rounds, oldest first.
    """

    context: Context
    history: Sequence[RoundRecord]
    _unscored: Sequence[str] = field(default=(), init=False)

    def record(self, result: ClosedRound) -> Findings:
        """Replace the stored report. A gateway's sum covers all sites below it."""
        if (reports := result.reports) is None:
            return Findings()
        store = self.context.store
        version = reports.base.version
        if result.new_version is not None:
            validation = result.new_version.validation
        else:
            previous = stored_report(store).validation
            validation = previous if previous and previous.version == version else None
        names = {
            exchange.gateway: sorted({member.site for member in exchange.contributors}) for exchange in result.exchanges
        }
        sites = {site_label(names[gateway]): meta for gateway, meta in result.sum.by_gateway().items()}
        store.put_document(
            METRICS_DOCUMENT, codec.encode(reports.metrics.report(version, reports.pooled, sites, validation))
        )
        is_validated = self.context.config.validation is not None or self.context.config.evaluator
        self._unscored = (
            [] if is_validated else sorted(name for name, meta in sites.items() if not meta.holdout_examples)
        )
        return Findings()

    def warnings(self) -> Iterator[str]:
        """Warn if the model does not beat its baseline. Without a validation set, also name sites without a score."""
        yield from baseline_warnings({record.version: record.report for record in self.history})
        if self._unscored:
            names = ", ".join(self._unscored[:_MAX_SITES_PER_WARNING]) + (
                " and others" if len(self._unscored) > _MAX_SITES_PER_WARNING else ""
            )
            yield (
                f"no held-out score came from {names}. A masked sum has one only if all of its devices have held-out "
                "examples. A new device may need a few more examples. Otherwise, set data.holdout on every device, "
                "or configure a [validation] set"
            )
