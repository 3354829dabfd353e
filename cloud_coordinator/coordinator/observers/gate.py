"""Choose a round's release candidate, compare it with the active release, and release it if it passes the gate."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, replace
from typing import Final

from fleetfed.cloud_coordinator.coordinator.context import Context
from fleetfed.cloud_coordinator.coordinator.machine.state_machine import CoordinatorMachine
from fleetfed.cloud_coordinator.coordinator.release.gate import Decision, PairedScores, decide
from fleetfed.cloud_coordinator.coordinator.release.log import ReleaseStage, as_canary
from fleetfed.cloud_coordinator.coordinator.release.registry import ModelRegistry
from fleetfed.cloud_coordinator.coordinator.round.observer import Findings, Observer
from fleetfed.cloud_coordinator.coordinator.round.result import ClosedRound, Reports
from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.cloud_coordinator.coordinator.storage.tables import VersionRecord
from fleetfed.cloud_coordinator.coordinator.training.evaluate import validate
from fleetfed.cloud_coordinator.coordinator.training.metrics import RunMetrics
from fleetfed.shared.errors import ConfigError, RemoteProtocolError, StorageError
from fleetfed.shared.wire.analytics import AnalyticsQuery, ComparisonQuery
from fleetfed.shared.wire.messages import Release
from fleetfed.shared.wire.metric import BALANCED_ACCURACY_KEY, UNCONFIRMED_KEY, Metric, Score

_log = logging.getLogger(__name__)

_COMPARISON_REPORT_KEY: Final = "comparison"
"""The key of the devices' `PairedScores` in a round's report."""
_FAILED_ROUNDS_TO_SKIP_COMPARISON: Final = 2
"""After this many failed rounds with a comparison, the next round omits it. A single failure may be unrelated."""
_REJECTED_CANDIDATES_TO_WARN: Final = 3


@dataclass(kw_only=True, eq=False)
class GateObserver(Observer):
    """Makes the automatic releases."""

    context: Context
    machine: CoordinatorMachine
    registry: ModelRegistry

    def __post_init__(self) -> None:
        self._config = self.context.config.release
        self._decision: Decision | None = None
        self._new_release: Release | None = None
        self._releases_at_decision: tuple[Release, ...] = ()
        # Validation metrics by file hash. The metrics in the database are not used for the release, because the
        # validation set may have changed at a restart.
        self._metrics_of: dict[bytes, Mapping[str, float]] = {}

    def ask(self, query: AnalyticsQuery, config: RoundConfig, *, trains: bool) -> AnalyticsQuery:
        """Ask the devices to score the active release too, if the plan's model may become a candidate."""
        base = self.registry.versions.recent[0]
        release = self._scorable_release(base, config)
        if release is None:
            return query
        monitor = RunMetrics(config, self.registry.versions.card(base)).monitor
        if trains:
            is_needed = self._is_due(base, is_last=self._may_be_last(config)) and not self._is_validated(base, monitor)
        else:
            is_needed = self.machine.run.measurement is not None and self.machine.run.measurement.compares
        if not is_needed:
            return query
        return replace(query, compare=ComparisonQuery(version=release.version, sha256=release.sha256, metric=monitor))

    async def prepare(self, result: ClosedRound) -> None:
        """Decide about the round's candidate. Threads evaluate the release and compress the candidate's file."""
        self._decision = self._new_release = None
        log = self.registry.releases
        versions = self.registry.versions
        reports = result.reports
        if reports is None or (candidate := self._candidate(result, reports)) is None:
            return
        if await asyncio.to_thread(versions.has_random_weights, candidate):
            return
        monitor = reports.metrics.monitor
        scores = None
        if log.active is not None and self._is_validated(candidate, monitor):
            scores = await asyncio.to_thread(self._validation_scores, candidate, log.active.release, monitor)
        elif release := self._scorable_release(candidate, result.config):
            scores = self._held_out_scores(candidate, result)
            comparison_query = result.plan.compare
            compared_with = scores.release_version if scores else comparison_query and comparison_query.version
            if compared_with != release.version:
                # The releases have changed since the plan, so a later round must compare.
                return
        # Without a comparison, only a training round may replace the release, and only with a descendant of it.
        if scores is None and not (result.new_version and log.continues_release(candidate)):
            return
        self._decision = self._decide(candidate, scores, result)
        self._releases_at_decision = log.named
        if not self._decision.rejection:
            release = await asyncio.to_thread(versions.release_of, candidate)
            self._new_release = as_canary(release, self._config)

    def _decide(self, candidate: VersionRecord, scores: PairedScores | None, result: ClosedRound) -> Decision:
        log = self.registry.releases
        flaw = self.registry.guessing_reason(candidate)
        # `is_low` is about the version that the guard has just judged, but early stopping may choose an older one.
        is_low = result.is_low and candidate.version >= result.plan.model_version
        if not flaw and scores is None and is_low:
            flaw = "it scores far worse than the versions before it"
        return decide(candidate.version, scores, flaw=flaw, lost=log.lost, tolerance=self._config.tolerance)

    def record(self, result: ClosedRound) -> Findings:
        """Store the decision, and count the consecutive rounds with a comparison that got too few updates."""
        log = self.registry.releases
        decision = self._decision
        self._decision = None
        if result.plan.trains:
            contributors = sum(len(exchange.contributors) for exchange in result.exchanges)
            has_failed = result.plan.compare is not None and contributors < result.plan.quorum.minimum
            log = replace(log, failed_comparisons=log.failed_comparisons + 1 if has_failed else 0)
        # An operator may have changed the releases since `prepare`.
        if decision is not None and log.named == self._releases_at_decision and not log.held:
            if self._new_release is None:
                _log.info("version %d is not released: %s", decision.version, decision.rejection)
                log = log.reject(decision)
            else:
                log = log.add(self._new_release, now=self.context.clock(), decision=decision)
        if result.new_version is None:
            self.registry.change_releases(log)
        else:
            self.registry.amend_releases(log)
        scores = _scores_of_round(result)
        return Findings() if scores is None else Findings(report={_COMPARISON_REPORT_KEY: asdict(scores)})

    def warnings(self) -> Iterator[str]:
        """Warn if the gate keeps rejecting candidates, or if the latest one is unusable."""
        log = self.registry.releases
        if log.held or not log.rejected:
            return
        latest = log.rejected[-1]
        if not latest.is_unusable and len(log.rejected) < _REJECTED_CANDIDATES_TO_WARN:
            return
        advice = "Check the round settings and the devices' data"
        if released := self.registry.released_version:
            rollback = self.registry.command(f"model rollback {released}")
            advice += f". To train from the release again, run `{rollback}` while no round is open"
        if not latest.is_unusable:
            advice += f". To release the version anyway, run `{self.registry.promote_command(latest.version)}`"
        yield (
            f"releases are blocked: version {latest.version} was rejected, because {latest.rejection}. {advice}. "
            "See docs/how-to/releases.md"
        )

    # --- The candidate ------------------------------------------------------------------------------------------------

    def _candidate(self, result: ClosedRound, reports: Reports) -> VersionRecord | None:
        """Return the version that the round has scored, if a release is due."""
        config = result.config
        monitor = reports.metrics.monitor
        if result.new_version is None:
            request = self.machine.run.measurement
            is_watching = request is not None and request.watch and not self._is_validated(reports.base, monitor)
            return reports.base if is_watching and self._is_due(reports.base, is_last=True) else None
        latest = result.new_version.record
        score = Score.of(latest.metrics | reports.measured, monitor)
        is_last = self.machine.versions_made + 1 == config.rounds or (
            score is not None and score.reaches(config.target)
        )
        # Devices score a version in the round that starts from it.
        candidate = latest if self._is_validated(latest, monitor) else reports.base
        best = self.machine.run.best.after(score, latest.version)
        if best.is_final(config.early_stopping):
            is_last = True
            best_record = self.context.store.version(best.version)
            if best_record is not None and best_record.file is not None:
                candidate = best_record
        return candidate if self._is_due(candidate, is_last=is_last) else None

    def _may_be_last(self, config: RoundConfig) -> bool:
        """Return whether the next round may score a run's last or best version. Ending early needs confirmed scores."""
        is_unconfirmed = any(version.metrics.get(UNCONFIRMED_KEY) for version in self.registry.versions.recent[:2])
        may_end_early = bool(config.target or config.early_stopping) and not is_unconfirmed
        return may_end_early or self.machine.versions_made + 1 == config.rounds

    def _is_due(self, candidate: VersionRecord, *, is_last: bool) -> bool:
        log = self.registry.releases
        if log.active is not None and log.active.release.sha256 == candidate.sha256:
            return False
        if is_last:
            return log.is_due(candidate.version, 1)
        # The devices differ between rounds, so a worse version would soon pass by chance if every round compared.
        compared = [decision.version for decision in log.rejected if decision.scores and decision.scores.held_out]
        if compared and candidate.version < max(compared) + self._config.every:
            return False
        # Wait for the current canary release. If each new canary ended the previous one's trial period, fast rounds
        # would prevent any release from becoming active.
        return log.is_due(candidate.version, self._config.every) and log.last(ReleaseStage.CANARY) is None

    # --- The scores ---------------------------------------------------------------------------------------------------

    def _is_validated(self, version: VersionRecord, monitor: Metric) -> bool:
        return self.registry.versions.evaluator is not None and monitor in version.metrics

    def _validation_scores(self, candidate: VersionRecord, release: Release, monitor: Metric) -> PairedScores | None:
        evaluator = self.registry.versions.evaluator
        assert evaluator is not None
        try:
            released = (
                self._metrics_of.get(release.sha256) or validate(evaluator, *self.registry.unpack(release)).values
            )
        except (ConfigError, RemoteProtocolError, StorageError) as error:
            _log.warning("release %d cannot be scored on the validation set: %s", release.version, error)
            return None
        self._metrics_of = {release.sha256: released, candidate.sha256: candidate.metrics}
        if monitor not in released:
            return None
        is_balanced = monitor is Metric.ACCURACY and BALANCED_ACCURACY_KEY in released.keys() & candidate.metrics.keys()
        name = BALANCED_ACCURACY_KEY if is_balanced else monitor
        scores = PairedScores(
            metric=monitor,
            candidate=candidate.metrics[name],
            release=released[name],
            release_version=release.version,
            held_out=False,
        )
        return scores if scores.is_finite else None

    def _scorable_release(self, candidate: VersionRecord, config: RoundConfig) -> Release | None:
        """Return the active release, if devices can be asked to compare this version with it."""
        log = self.registry.releases
        if (
            log.active is None
            or config.privacy is not None
            or log.failed_comparisons >= _FAILED_ROUNDS_TO_SKIP_COMPARISON
        ):
            return None
        release = log.active.release
        is_same_model = release.card.digest == candidate.card_ref.digest
        return release if is_same_model and release.sha256 != candidate.sha256 else None

    def _held_out_scores(self, candidate: VersionRecord, result: ClosedRound) -> PairedScores | None:
        if candidate.version == result.plan.model_version:
            return _scores_of_round(result)
        # Early stopping has chosen an older version, so look up the comparison from the round that scored it.
        for record in self.context.store.rounds(limit=result.record.number - candidate.round):
            stored = record.report.get(_COMPARISON_REPORT_KEY)
            if record.version and record.base == candidate.version and stored:
                return PairedScores(**stored | {"metric": Metric(stored["metric"])})
        return None


def _scores_of_round(result: ClosedRound) -> PairedScores | None:
    query = result.plan.compare
    if query is None or result.reports is None or (comparison := result.reports.comparison) is None:
        return None
    return PairedScores(
        metric=query.metric,
        candidate=comparison.candidate,
        release=comparison.release,
        release_version=query.version,
        held_out=True,
    )
