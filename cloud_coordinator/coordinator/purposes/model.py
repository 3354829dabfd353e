"""What training and evaluation rounds have in common: they start from the latest version, and measure it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from fleetfed.cloud_coordinator.coordinator.context import Context
from fleetfed.cloud_coordinator.coordinator.machine.state_machine import CoordinatorMachine
from fleetfed.cloud_coordinator.coordinator.release.registry import ModelRegistry
from fleetfed.cloud_coordinator.coordinator.round.observer import Observer
from fleetfed.cloud_coordinator.coordinator.round.result import ClosedRound, Reports
from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.cloud_coordinator.coordinator.storage.tables import History, VersionRecord
from fleetfed.cloud_coordinator.coordinator.training.metrics import RunMetrics
from fleetfed.cloud_coordinator.coordinator.training.votes import consensus
from fleetfed.shared.aggregate.meta import MetaSum
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.wire.analytics import AnalyticsQuery
from fleetfed.shared.wire.metric import Metric


@dataclass(kw_only=True, eq=False)
class LatestModel:
    """The latest version as the subject of a round."""

    context: Context
    machine: CoordinatorMachine
    registry: ModelRegistry
    observers: Sequence[Observer]

    @property
    def version(self) -> VersionRecord:
        """The latest version."""
        return self.registry.versions.recent[0]

    @property
    def card(self) -> ModelCard:
        """The latest version's model card."""
        return self.registry.versions.card(self.version)

    @property
    def history(self) -> History:
        """The latest version's training history."""
        return self.context.store.history(self.version.version)

    def under_policy(self, config: RoundConfig) -> RoundConfig:
        """Return the settings without the model's compiled metrics, if the policy forbids prediction counts.

        Raises:
            RemoteProtocolError: `BELOW_POLICY`: the policy does not allow the model.
        """
        policy = self.context.verifier.policy
        if not policy.allows_card(self.version.card_ref.digest):
            detail = f"the policy does not allow the model card of version {self.version.version}"
            raise RemoteProtocolError(RejectReason.BELOW_POLICY, detail)
        if config.metrics is not None or policy.allows_counts(config.mechanism):
            return config
        # Forbidden metrics must not stop the model's training. The validation set still reports them.
        return replace(config, metrics=tuple(metric for metric in self.card.metrics if metric is Metric.PERPLEXITY))

    def analytics(self, config: RoundConfig, *, trains: bool) -> AnalyticsQuery | None:
        """Return what the observers want the devices to measure, or None."""
        query = AnalyticsQuery()
        for observer in self.observers:
            query = observer.ask(query, config, trains=trains)
        return None if query == AnalyticsQuery() else query

    def reports(self, closed: ClosedRound, pooled: MetaSum) -> Reports:
        """Return the measurements in a round's summed reports."""
        votes = closed.updates.votes(closed.sum)
        metrics = RunMetrics(closed.config, self.card)
        agreed = consensus(pooled, votes or (), minimum=closed.config.aggregation.minimum_sums)
        measured = metrics.of_devices(agreed, votes)
        comparison = metrics.comparison(agreed, votes or ())
        if comparison is not None and closed.plan.compare is None:
            # The devices have compared the version with chance.
            balanced = Metric.BALANCED_ACCURACY
            scores = {balanced.of_holdout: comparison.candidate, balanced.of_holdout_baseline: comparison.release}
            measured, comparison = scores | measured, None
        return Reports(
            base=replace(self.version, metrics=self.version.metrics | measured),
            metrics=metrics,
            pooled=pooled,
            agreed=agreed,
            measured=measured,
            comparison=comparison,
            of_fleet=closed.plan.eligibility.labels == self.machine.run.config.selection.labels,
        )
