"""Choose the metrics of a run, and compute them from the sums of a round."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.cloud_coordinator.coordinator.training.sums import holdout_metrics
from fleetfed.cloud_coordinator.coordinator.training.votes import trim, trim_comparison
from fleetfed.shared.aggregate.baseline import lead_over_majority
from fleetfed.shared.aggregate.meta import Comparison, MetaSum
from fleetfed.shared.control.replies import MetricReport
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.scoring.counts import check_metrics, count_query, countable
from fleetfed.shared.model.scoring.measurement import Measurement, measure
from fleetfed.shared.wire.analytics import CountQuery
from fleetfed.shared.wire.metric import (
    HOLDOUT_IN_PERCENT_KEY,
    IN_PERCENT_KEY,
    MONITOR_KEY,
    NOISE_KEY,
    UNCONFIRMED_KEY,
    Metric,
    Score,
)

METRICS_DOCUMENT: Final = "metrics"
"""Name of the stored document with the latest `MetricReport`."""
MAX_USABLE_METRIC_NOISE: Final = 0.02
"""A score with a larger `Measurement.noise` is not used for decisions."""
_MAX_CLASS_NAME_CHARS: Final = 40
"""Class names in a report are truncated, so that all of them fit into one reply."""


@dataclass(frozen=True, slots=True)
class RunMetrics:
    """The metrics that rounds with these settings report for this model."""

    config: RoundConfig
    card: ModelCard

    @property
    def monitor(self) -> Metric:
        """The metric that the history shows, and that the target refers to."""
        return self.config.monitor or self.card.metric

    @property
    def compared(self) -> Metric:
        """The metric by which a version is compared with the release."""
        return self.config.monitor or self.card.compared_metric

    def validated(self, metrics: Mapping[str, object]) -> Metric | None:
        """Return the validation metric that decides, or None. A custom evaluator may lack the `compared` one."""
        return next((metric for metric in (self.compared, self.monitor) if metric in metrics), None)

    def ranking_score(self, metrics: Mapping[str, object]) -> Score | None:
        """Return the score by which a run's best version is chosen."""
        return Score.of(metrics, self.validated(metrics) or self.monitor)

    @property
    def requested(self) -> tuple[Metric, ...]:
        """The configured metrics, plus ``monitor``. They default to the metrics that the model was compiled with."""
        named = self.card.metrics if self.config.metrics is None else self.config.metrics
        return tuple(dict.fromkeys((*named, *filter(None, [self.config.monitor]))))

    def query(self) -> CountQuery | None:
        """Return what devices must count, or None.

        Raises:
            ConfigError: The model lacks a metric, or can never reach the target.
        """
        check_metrics(self.card, self.requested)
        if not self.monitor.lower_is_better and self.config.target > 1:
            raise ConfigError(
                f"target = {self.config.target:g} is too high, because {self.monitor} cannot exceed 1. "
                "Write 0.95 for 95 %."
            )
        reported = self.card.metric if self.config.reports_own_metric else None
        return count_query(self.card, [metric for metric in self.requested if metric != reported])

    def of_devices(self, meta: MetaSum, votes: Sequence[MetaSum] | None = None) -> dict[str, float]:
        """Return the metrics of a round's base version on the devices' held-out examples, by column name.

        Args:
            meta: The reports of all devices together.
            votes: The reports of each masked sum, which limit each metric as in `consensus`. None if no sum was masked.
        """
        metrics, total = (
            holdout_metrics(meta, self.card.metric),
            self._measure(meta, self.config.aggregation.minimum_cohort),
        )
        vote_metrics = [measure(vote.counts).values for vote in votes or () if vote.counts is not None]
        # Exact counts also give the balanced accuracy. With DP noise, a rare class would make it random.
        for metric in self.requested if total.noise else (*self.requested, self.compared):
            if metric in total.values and metric.of_holdout not in metrics:
                vote_values = [values[metric] for values in vote_metrics if metric in values]
                metrics[metric.of_holdout] = trim(total.values[metric], vote_values)
                # A DP round has no votes, because its partial sums have no noise yet and must not be read.
                too_few_votes = votes is not None and max(len(vote_values), 1) < self.config.aggregation.minimum_sums
                if metric is self.monitor and (too_few_votes or total.noise > MAX_USABLE_METRIC_NOISE):
                    metrics[UNCONFIRMED_KEY] = 1.0
        if total.per_class and self.card.metric is Metric.ACCURACY:
            metrics |= _majority_baseline(meta)
        if Metric.BALANCED_ACCURACY.of_holdout in metrics:
            metrics[Metric.BALANCED_ACCURACY.of_holdout_baseline] = total.values[Metric.BALANCED_ACCURACY.of_baseline]
        if metrics and self.card.has_error_in_percent:
            metrics[HOLDOUT_IN_PERCENT_KEY] = 1.0
        return metrics | ({NOISE_KEY: total.noise} if total.noise else {})

    def comparison(self, meta: MetaSum, votes: Sequence[MetaSum]) -> Comparison | None:
        """Return the `compared` metric of the base version and of the release, or None. See `of_devices`."""
        compared = list(filter(None, map(self._counted_comparison, votes)))
        if total := self._counted_comparison(meta):
            return trim_comparison(total, compared)
        # One false sum can spoil the total. In that case, use the median of the usable votes.
        compared.sort(key=lambda vote: vote.release - vote.candidate)
        return compared[len(compared) // 2] if compared else meta.comparison

    def _counted_comparison(self, meta: MetaSum) -> Comparison | None:
        if meta.counts is None or meta.release_counts is None or meta.counts.devices != meta.release_counts.devices:
            return None
        candidate = measure(meta.counts).values.get(self.monitor)
        release = measure(meta.release_counts).values.get(self.monitor)
        if candidate is None or release is None:
            return None
        original = None
        if meta.original_counts is not None and meta.original_counts.devices == meta.counts.devices:
            original = measure(meta.original_counts).values.get(self.monitor)
        return Comparison(examples=meta.holdout_examples, candidate=candidate, release=release, original=original)

    def row(self, metrics: Mapping[str, float], *, custom: bool = False) -> dict[str, object]:
        """Return a round's metrics for its row of the history.

        Validation computes every metric that can be counted. Metrics that were not requested are left out, unless
        ``custom`` is set because they come from a custom evaluator.
        """
        shown = {self.card.metric, Metric.BALANCED_ACCURACY, *self.requested}
        unasked = set(() if custom else countable(self.card.output)) - shown
        row: dict[str, object] = {name: value for name, value in metrics.items() if name not in unasked}
        # Name the monitored metric. Otherwise, readers could mistake an F1 for the score of a model judged by its loss.
        if self.requested or self.config.early_stopping or (self.monitor is Metric.LOSS and Metric.F1 in row):
            row[MONITOR_KEY] = self.monitor.value
        return row

    def report(
        self, version: int, meta: MetaSum, sites: Mapping[str, MetaSum], validation: Measurement | None
    ) -> MetricReport:
        """Return everything that a round measured.

        Args:
            version: The version that the devices measured.
            meta: The reports of all devices together.
            sites: The reports of each site. A site with too few devices is left out.
            validation: The latest version's metrics on the validation set, if there is one.
        """
        cohort = self.config.aggregation.site_metrics_minimum
        holdout = self._holdout(version, meta, self.config.aggregation.minimum_cohort)
        if holdout.values and self.card.has_error_in_percent:
            holdout = replace(holdout, values=holdout.values | {IN_PERCENT_KEY: 1.0})
        measured = {}
        for site in sorted(sites):
            if sites[site].count < cohort:
                continue
            measurement = self._holdout(version, sites[site], cohort)
            if measurement.values:
                measured[site] = measurement
        class_names: tuple[str, ...] = ()
        if holdout.per_class or (validation and validation.per_class):
            class_names = tuple(name[:_MAX_CLASS_NAME_CHARS] for name in self.card.scored_class_names)
        return MetricReport(
            class_names=class_names,
            validation=validation,
            holdout=holdout if holdout.values else None,
            sites=measured,
            sites_total=len(measured),
        )

    def _measure(self, meta: MetaSum, min_devices: int) -> Measurement:
        """Return the counted metrics, unless the counts come from so few devices that they would expose them."""
        enough = meta.counts is not None and meta.counts.devices >= min_devices
        return measure(meta.counts) if meta.counts is not None and enough else Measurement(devices=meta.count)

    def _holdout(self, version: int, meta: MetaSum, min_devices: int) -> Measurement:
        counted = self._measure(meta, min_devices)
        means = {
            self.card.metric.value: meta.holdout_score,
            self.card.metric.of_baseline: meta.holdout_baseline,
            Metric.LOSS.value: meta.holdout_loss,
        }
        present_means = {name: value for name, value in means.items() if value is not None}
        values = present_means | counted.values
        values.pop(Metric.BALANCED_ACCURACY.of_baseline, None)
        return replace(counted, version=version, values=values)


def _majority_baseline(meta: MetaSum) -> dict[str, float]:
    """Return the baseline of the held-out accuracy by its name, if every device has counted its predictions."""
    if meta.holdout_score is None or meta.counts is None or meta.counts.devices < meta.count:
        return {}
    lead = lead_over_majority(meta.counts)
    if lead is None:
        return {}
    # The reported accuracy can differ from the counted one, because votes are capped and trimmed. Shift the baseline by
    # the same amount, so that a tie stays a tie.
    return {Metric.ACCURACY.of_holdout_baseline: min(max(meta.holdout_score - lead, 0.0), 1.0)}


def stored_report(store: CoordinatorStore) -> MetricReport:
    """Return the metrics of the last round, or an empty report before the first."""
    return store.decoded_document(METRICS_DOCUMENT, MetricReport, description="metric report") or MetricReport()


def site_label(sites: Sequence[str]) -> str:
    """Return the name of a sum over these sites: ``north``, or ``north+2`` for north and two more."""
    return sites[0] if len(sites) == 1 else f"{sites[0]}+{len(sites) - 1}"
