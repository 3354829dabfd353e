"""Release a round's version, and roll back a release that is worse on the devices. `release.log` has the rules."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from typing import Final

from fleetfed.cloud_coordinator.coordinator.context import Context
from fleetfed.cloud_coordinator.coordinator.machine import events
from fleetfed.cloud_coordinator.coordinator.machine.state_machine import CoordinatorMachine
from fleetfed.cloud_coordinator.coordinator.members.fleet import KnownFleet
from fleetfed.cloud_coordinator.coordinator.release.log import (
    ReleaseLog,
    ReleaseRecord,
    ReleaseStage,
    as_canary,
    blocked,
    candidate,
    due,
    judge,
    judge_scores,
    sure_gain,
)
from fleetfed.cloud_coordinator.coordinator.release.registry import ModelRegistry
from fleetfed.cloud_coordinator.coordinator.release.rollout import verdict_of
from fleetfed.cloud_coordinator.coordinator.round.observer import Findings, Observer
from fleetfed.cloud_coordinator.coordinator.round.result import ClosedRound, Reports
from fleetfed.cloud_coordinator.coordinator.round.unconfirmed import UnconfirmedWarnings
from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.cloud_coordinator.coordinator.storage.tables import VersionRecord
from fleetfed.shared.aggregate.analytics import Comparison
from fleetfed.shared.aggregate.meta import Report
from fleetfed.shared.control.states import State
from fleetfed.shared.errors import ConfigError, StorageError
from fleetfed.shared.system.on_demand import Workload
from fleetfed.shared.wire.analytics import AnalyticsQuery, VersionRef
from fleetfed.shared.wire.messages import Plan, Release
from fleetfed.shared.wire.metric import Metric, Score

_GATHER: Final = 30_000
"""Milliseconds after a start in which the gateways' device lists arrive."""


@dataclass(kw_only=True, eq=False)
class ReleaseObserver(Observer):
    """Makes the automatic decisions about releases."""

    context: Context
    machine: CoordinatorMachine
    fleet: KnownFleet
    registry: ModelRegistry
    unconfirmed: UnconfirmedWarnings

    def __post_init__(self) -> None:
        self._config = self.context.config.release
        self._started = self.context.clock()
        self._prepared: tuple[Release, Score | None] | None = None
        # By the time of the last decision. Finding an obstacle may unpack a model, which is too slow for each status.
        self._obstacles: dict[int, str] = {}

    def ask(self, query: AnalyticsQuery, config: RoundConfig, *, trains: bool) -> AnalyticsQuery:
        """Compare a new release with the one before it.

        An evaluation round compares the latest version with the active release instead, unless that version is the new
        release.
        """
        base = self.registry.versions.recent[0]
        log = self.registry.releases
        pair = [(each.version, each.sha256, each.card) for each in log.to_compare]
        used = log.last(ReleaseStage.ACTIVE)
        if not trains and used is not None and (not pair or log.is_due(base.version, 1)):
            release = used.release
            pair = [(base.version, base.sha256, base.card_ref), (release.version, release.sha256, release.card)]
        # Devices run both files with the card of the plan's model.
        files = {sha256 for _, sha256, card in pair if card.digest == base.card_ref.digest}
        # Devices compare versions by the model's own metric, which must not overrule another monitor.
        judges = config.monitor in (None, self.registry.versions.card(base).metric)
        if len(files) < 2 or not judges or self.context.verifier.policy.same_work:
            return query
        return replace(query, compare=tuple(VersionRef(version=n, sha256=sha256) for n, sha256, _ in pair))

    async def prepare(self, result: ClosedRound) -> None:
        """Choose the version to release, and compress its file in a thread."""
        self._prepared = None
        if (reports := result.reports) is None:
            return
        if result.made is not None:
            chosen = self._candidate(result.config, reports, result.made.record)
        else:
            chosen = self.registry.versions.recent[0] if self._prefers_latest(result.plan, reports) else None
        if chosen is not None and not await asyncio.to_thread(self.registry.versions.has_random_weights, chosen):
            release = await asyncio.to_thread(self.registry.versions.release_of, chosen)
            self._prepared = as_canary(release, self._config), Score.of(chosen.metrics, reports.metrics.monitor)

    def record(self, result: ClosedRound) -> Findings:
        """Judge the release that the devices compared, and add the prepared one."""
        plan = result.plan
        reports = result.reports
        now = self.context.clock()
        if reports is None:
            return Findings()
        log = self._judged(plan, reports)
        # An operator may have changed the releases since `prepare`.
        if self._prepared is not None and log.is_due(self._prepared[0].version, 1):
            log = log.add(*self._prepared, now=now, reason="" if result.made else "better on devices")
        if result.made is None:
            self.registry.change_releases(log)
        else:
            self.registry.amend_releases(log)
        if (comparison := _comparison(plan, reports)) is None:
            return Findings()
        return Findings(report={"comparison": {"versions": _compared(plan)} | asdict(comparison)})

    def _candidate(self, config: RoundConfig, reports: Reports, made: VersionRecord) -> VersionRecord | None:
        """Return the version to release after a training round, or None."""
        base = reports.base
        monitor = reports.metrics.monitor
        score = Score.of(made.metrics | reports.measured, monitor)
        last = (score is not None and score.reaches(config.target)) or self.machine.made + 1 == config.rounds
        best = self.machine.run.best.after(score, made.version)
        if best.is_final(config.early_stopping):
            last = True
            kept = self.context.store.version(best.version)
            if kept is not None and kept.file is not None:
                base = made = kept
        log = self.registry.baselines_for(base, monitor)
        caught_up = self.registry.has_caught_up(base, monitor, self._config.tolerance)
        chosen = candidate(log, self._config, base=base, made=made, last=last, monitor=monitor, caught_up=caught_up)
        return None if chosen is None or self.registry.collapse_of(chosen, monitor) else chosen

    def _prefers_latest(self, plan: Plan, reports: Reports) -> bool:
        """Return whether drift detection found the latest version better on devices than the release.

        No training round measures the last version of a run, and after drift a validation set has the old data.
        """
        comparison = _comparison(plan, reports)
        asked = self.machine.run.measurement
        latest = reports.base.version
        if comparison is None or asked is None or not asked.watch or not self.registry.releases.is_due(latest, 1):
            return False
        of_latest = _compared(plan)[0] == latest and Report.COMPARISON not in reports.agreed.unconfirmed
        return of_latest and sure_gain(comparison, reports.metrics.card.metric) > self._config.tolerance

    def _judged(self, plan: Plan, reports: Reports) -> ReleaseLog:
        """Return the releases after a round that may have compared the latest one."""
        log = self.registry.releases
        compared = _compared(plan)
        metric = reports.metrics.card.metric
        # An operator may have changed the releases during the round.
        if not compared or compared != [each.version for each in log.to_compare] or not reports.of_fleet:
            return log
        tolerance = self._config.tolerance
        comparison = _comparison(plan, reports)
        if comparison is not None and Report.COMPARISON in reports.agreed.unconfirmed:
            if sure_gain(comparison, metric) < -tolerance:
                what = f"release {compared[0]} is worse on devices than release {compared[1]}, but was not rolled back"
                self.unconfirmed.add(Report.COMPARISON, what, round_=plan.round)
            tolerance = math.inf
        obstacle = self.registry.rollback_obstacle(self.machine.run.config.monitor)
        return judge_scores(log, comparison, metric, tolerance=tolerance, now=self.context.clock(), obstacle=obstacle)

    def warnings(self) -> Iterable[str]:
        """Return warnings about a release that should be rolled back, and about versions that are not released."""
        found = self._blocked()
        # After a rollback of the software, a card may be unreadable. The status must then still work.
        with suppress(ConfigError, StorageError):
            found.append(self._not_rolled_back())
        return [each for each in found if each]

    def _not_rolled_back(self) -> str:
        """Return a warning if the active release is worse on devices, but the previous one must not be used again."""
        log = self.registry.releases
        active = log.last(ReleaseStage.ACTIVE)
        previous = log.last(ReleaseStage.REPLACED)
        if active is None or previous is None or not self._is_worse_on_devices(active):
            return ""
        if log.decided not in self._obstacles:
            self._obstacles = {log.decided: self.registry.rollback_obstacle(self.machine.run.config.monitor)}
        obstacle = self._obstacles[log.decided]
        if not obstacle:
            return ""
        return (
            f"release {active.release.version} is worse on devices, but was not rolled back, because {obstacle}. "
            "Choose a version from `fleetfed model list`. To release the previous one anyway, run "
            f"`{self.registry.promote_command(previous.release.version)}`"
        )

    def _is_worse_on_devices(self, record: ReleaseRecord) -> bool:
        if record.judged and verdict_of(record, self.fleet.indexes.values()).is_worse:
            return True
        if record.comparison is None:
            return False
        version = self.context.store.version(record.release.version)
        if version is None:
            return False
        return sure_gain(record.comparison, self.registry.versions.card(version).metric) < -self._config.tolerance

    def _blocked(self) -> list[str]:
        """Return a warning if the model has collapsed, or if scores have blocked releases for several rounds."""
        registry = self.registry
        recent = self.registry.versions.recent
        monitor = self.machine.run.config.monitor
        scores = [(each.version, score) for each in recent if (score := Score.of(each.metrics, monitor))]
        if not scores:
            return []
        number = scores[0][0]
        promote = registry.promote_command(scores[0][0])
        scored = next(each for each in recent if each.version == number)
        # A new model may still be guessing, and a version that is not due yet may recover.
        is_due = registry.releases.is_due(number, 1 if self.machine.state is State.FINISHED else self._config.every)
        # After a rollback of the software, the card may be unreadable. The status must then still work.
        with suppress(ConfigError, StorageError):
            collapse = registry.collapse_of(scored, monitor) if is_due else ""
            if collapse:
                return [f"releases are blocked: {collapse}. {self._way_out(monitor)}"]
        log = registry.baselines_for(scored, scores[0][1].metric)
        return [blocked(log, self._config, scores, promote)]

    def _way_out(self, monitor: Metric | None) -> str:
        """Return how to recover from a collapse."""
        advice = "Check the round settings and the devices' data. "
        if good := self.registry.good_version(monitor):
            rollback = self.registry.command(f"model rollback {good.version}")
            advice += f"To train from a good version again, run `{rollback}` while no round is open. "
        return f"{advice}If the score is misleading, see docs/how-to/releases.md"

    def next_deadline(self) -> int | None:
        """Return when the trial period of the latest release ends."""
        at = due(self.registry.releases, self._config)
        present = self.machine.fleet
        # After a start, and while no gateway is connected or asleep, nobody has reported yet.
        if at is None or not self.fleet.lists or not (present.gateways or present.sleeping):
            return None
        return max(at, self._started + _GATHER)

    def timer(self, now: int) -> Sequence[events.Event]:
        """Promote the latest release or roll it back, depending on how many devices hold it back."""
        obstacle = self.registry.rollback_obstacle(self.machine.run.config.monitor)
        self.registry.change_releases(judge(self.registry.releases, self.fleet.lists.values(), now, obstacle=obstacle))
        return ()

    def workload(self, now: int) -> Workload:
        """Return whether a pending decision keeps an on-demand coordinator running."""
        at = due(self.registry.releases, self._config)
        if at is None or now < at:
            return Workload.NONE
        return Workload.EXPECTED if self.next_deadline() is None else Workload.BUSY


def _comparison(plan: Plan, reports: Reports) -> Comparison | None:
    """Return a round's comparison, unless fewer devices made it than a masked sum needs."""
    found = reports.agreed.comparison
    return found if found is not None and found.devices >= plan.fewest_per_site else None


def _compared(plan: Plan) -> list[int]:
    return [] if plan.analytics is None else [each.version for each in plan.analytics.compare]
