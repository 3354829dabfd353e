"""Federated analytics: choose a plan's query, and use its result to roll back a worse release or report drift."""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable
from dataclasses import asdict, dataclass, field, replace
from typing import Final

from fleetfed.cloud_coordinator.coordinator import events, releases
from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig, RoundConfig
from fleetfed.cloud_coordinator.coordinator.drift import DRIFT, DataProfile, DriftLog, profile_analytics
from fleetfed.cloud_coordinator.coordinator.registry import ModelRegistry
from fleetfed.cloud_coordinator.coordinator.releases import ReleaseLog, ReleaseStage
from fleetfed.cloud_coordinator.coordinator.state_machine import CoordinatorMachine
from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.cloud_coordinator.coordinator.storage.tables import RoundRecord
from fleetfed.cloud_coordinator.coordinator.training.guard import DivergenceGuard
from fleetfed.cloud_coordinator.coordinator.unconfirmed_reports import UnconfirmedWarnings
from fleetfed.shared.aggregate.analytics import Comparison
from fleetfed.shared.aggregate.meta import MetaSum, Report
from fleetfed.shared.control.states import State
from fleetfed.shared.trust.verifier import Verifier
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.analytics import AnalyticsQuery, VersionRef
from fleetfed.shared.wire.messages import Plan

_log = logging.getLogger(__name__)

COMPARISON: Final = "comparison"
"""Name of the comparison of two versions in a round's report."""


@dataclass(kw_only=True, eq=False)
class FleetAnalytics:
    """The federated analytics queries in plans, and the decisions that follow from their results."""

    config: CoordinatorConfig
    machine: CoordinatorMachine
    store: CoordinatorStore
    registry: ModelRegistry
    guard: DivergenceGuard
    history: deque[RoundRecord]
    unconfirmed: UnconfirmedWarnings
    verifier: Verifier
    clock: Callable[[], int]
    _drift: DriftLog = field(init=False)
    _unconfirmed_drift: DriftLog = field(default_factory=DriftLog, init=False)

    def __post_init__(self) -> None:
        self._drift = self.store.decoded_document(DRIFT, DriftLog, what="data profile") or DriftLog()

    @property
    def drift(self) -> DriftLog:
        """The drift log of the current model. It is empty while drift detection is off."""
        latest = self.registry.versions.latest
        card = b"" if latest is None else latest.card
        watched = self.machine.run.config.drift is not None
        return self._drift if watched and self._drift.card == card else DriftLog(card=card)

    def choose(self, config: RoundConfig, *, evaluation: bool) -> AnalyticsQuery | None:
        """Return the analytics query of the next plan, or None.

        A new release is compared with the one before it. An evaluation round compares the latest version with the
        active release instead, unless that version is the new release.
        """
        base, log = self.registry.versions.recent[0], self.registry.releases
        analytics = AnalyticsQuery() if config.drift is None else profile_analytics(self.registry.versions.card(base))
        pair = [(each.version, each.sha256, each.card) for each in log.to_compare]
        if (
            evaluation
            and (not pair or log.is_due(base.version, 1))
            and (used := log.last(ReleaseStage.ACTIVE)) is not None
        ):
            release = used.release
            pair = [(base.version, base.sha256, base.card_ref), (release.version, release.sha256, release.card)]
        # Devices run both files with the card of the plan's model.
        files = {sha256 for _, sha256, card in pair if card.digest == base.card_ref.digest}
        # Devices compare versions by the model's own metric, which must not overrule another monitor.
        judges = config.monitor in (None, self.registry.versions.card(base).metric)
        if len(files) == 2 and judges and not self.verifier.policy.same_work:
            analytics = replace(analytics, compare=tuple(VersionRef(version=n, sha256=sha256) for n, sha256, _ in pair))
        return None if analytics == AnalyticsQuery() else analytics

    def judge_release(self, plan: Plan, meta: MetaSum) -> ReleaseLog:
        """Return the releases after a round that may have compared the latest one; nothing is stored."""
        log, compared = self.registry.releases, _compared_versions(plan)
        # An operator may have changed the releases during the round.
        if not compared or compared != [each.version for each in log.to_compare] or not self.is_of_fleet(plan):
            return log
        tolerance, comparison = self.config.release.tolerance, _comparison(plan, meta)
        if comparison is not None and Report.COMPARISON in meta.unconfirmed:
            if releases.sure_gain(comparison, plan.metric) < -tolerance:
                what = f"release {compared[0]} is worse on devices than release {compared[1]}, but was not rolled back"
                self.unconfirmed.add(Report.COMPARISON, what, round_=plan.round)
            tolerance = math.inf
        return releases.judge_scores(log, comparison, plan.metric, tolerance=tolerance, now=self.clock())

    def prefers_latest(self, plan: Plan, meta: MetaSum) -> bool:
        """Return whether drift detection found the latest version better on devices than the release.

        No training round measures the last version of a run, and after drift a validation set has the old data.
        """
        comparison = _comparison(plan, meta)
        asked, log = self.machine.run.evaluation, self.registry.releases
        if comparison is None or asked is None or not asked.watch or not log.is_due(plan.model_version, 1):
            return False
        of_latest = _compared_versions(plan)[0] == plan.model_version and Report.COMPARISON not in meta.unconfirmed
        return of_latest and releases.sure_gain(comparison, plan.metric) > self.config.release.tolerance

    def record(self, plan: Plan, meta: MetaSum, *, version: int) -> tuple[dict[str, object], list[events.Event]]:
        """Store what a round measured, in the surrounding transaction.

        Args:
            plan: The plan of the round.
            meta: The devices' summed reports.
            version: The version that the round made, or 0.

        Returns:
            The measurements for the round's report, and the events that follow from them.
        """
        config = self.machine.run.config.drift
        found: dict[str, object] = {}
        followed: list[events.Event] = []
        if (comparison := _comparison(plan, meta)) is not None:
            found[COMPARISON] = {"versions": _compared_versions(plan)} | asdict(comparison)
        if meta.profile is None or meta.profile.devices < plan.fewest_per_site or config is None:
            return found, followed
        before, latest = self.drift, self.registry.versions.recent[0]
        # An unconfirmed profile must not become the baseline for confirmed ones.
        if is_unconfirmed := Report.PROFILE in meta.unconfirmed:
            before = (
                self._unconfirmed_drift if self._unconfirmed_drift.card == latest.card else DriftLog(card=latest.card)
            )
        after = before.observe(
            DataProfile.of(meta.profile, version=version, population=self.machine.fleet.known),
            self.registry.versions.card(latest),
            config,
            active=self.registry.released_version or latest.version,
            kept=[each.version for each in self.registry.releases.needed],
        )
        assert after.last is not None
        if self.is_of_fleet(plan) and not is_unconfirmed:
            if self._store_drift(after) and config.retrain:
                followed.append(events.DataDrifted())
        elif self.is_of_fleet(plan):
            self._unconfirmed_drift = after
            if after.alarm:
                what = f"{'; '.join(after.last.changes)}, but no drift alarm was raised"
                self.unconfirmed.add(Report.PROFILE, what, round_=plan.round)
        found[DRIFT] = asdict(after.last) | {"changes": list(after.last.changes), "alarm": self.drift.alarm}
        return found, followed

    def is_of_fleet(self, plan: Plan) -> bool:
        """Return whether a round represents the devices that train. An evaluation on other devices decides nothing."""
        return plan.eligibility.labels == self.machine.run.config.labels

    def _store_drift(self, after: DriftLog) -> bool:
        """Store the drift log, and return whether it raises a new alarm."""
        before, self._drift = self.drift, after
        self.store.put_document(DRIFT, codec.encode(after))
        if raised := after.alarm and not before.alarm:
            _log.warning("round %d: %s", self.machine.last_round, after.warning)
            # Scores on the old data say nothing about versions for the new data.
            self.registry.change_releases(self.registry.releases.forget_held_out_scores())
            self.guard.restart(self.registry.versions.recent[0])
        return raised

    def next_evaluation(self) -> int | None:
        """Return when a finished run is evaluated, at its end and after each interval, or None."""
        machine, history = self.machine, self.history
        config = machine.run.config.drift
        if machine.state is not State.FINISHED or config is None or not config.interval or not history:
            return None
        last = history[-1]
        if last.version and machine.evaluation_requested < last.closed:
            return last.closed
        return max(last.closed, machine.evaluation_requested) + round(1000 * config.interval)


def _comparison(plan: Plan, meta: MetaSum) -> Comparison | None:
    """Return a round's comparison, unless fewer devices made it than a masked sum needs."""
    found = meta.comparison
    return found if found is not None and found.devices >= plan.fewest_per_site else None


def _compared_versions(plan: Plan) -> list[int]:
    return [] if plan.analytics is None else [each.version for each in plan.analytics.compare]
