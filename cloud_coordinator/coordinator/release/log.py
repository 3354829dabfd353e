"""Decide which model versions are released to applications: canary releases, promotion and rollback.

Even in healthy training, a version is often worse than earlier ones. So a version is released only if it is not worse
than the best release before it, by the validation set or else by the devices' held-out examples::

    a version ── not worse ──► canary on some devices ── after a while, few hold it back ──► active for all
                                      └─ many hold it back ──► worse: the release before is active again

Scores that too few sums confirm block only a version that has collapsed (`collapse`). Held-out scores from
older data are adjusted before any comparison (`training.shift`).

Only a fleet's first trained model is released without these checks. Publishing or rolling back a model changes what is
trained. Its versions then need a score comparable with the active release's, or an operator who promotes them.
A rollback to the active release itself is no such change.

Devices influence releases in two ways. In the round after a release, they score it and the previous one on the same
held-out examples. If the summed scores are worse, it is rolled back at once (`judge_scores`). Each device also holds
back a release that is much worse on its own examples. These devices are counted after a delay (`judge`).
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Annotated, Final

from fleetfed.cloud_coordinator.coordinator.config import ReleaseConfig
from fleetfed.cloud_coordinator.coordinator.storage.tables import VersionRecord
from fleetfed.shared.aggregate.analytics import Comparison
from fleetfed.shared.errors import HeldBack
from fleetfed.shared.schema import Length
from fleetfed.shared.wire.devices import DeviceList
from fleetfed.shared.wire.fields import Count
from fleetfed.shared.wire.messages import MemberState, Release
from fleetfed.shared.wire.metric import UNCONFIRMED, Metric, Score, worse_by
from fleetfed.shared.wire.selection import is_for

_log = logging.getLogger(__name__)

RELEASES: Final = "releases"
"""Name of the stored document."""
_MAX_ROWS: Final = 50
_TOO_MANY: Final = 0.2
"""Part of a release's devices that hold it back from which it counts as worse."""
_JURY: Final = 3
"""Fewest devices that hold a release back before it counts as worse."""
_BLOCKED: Final = 3
"""Versions in a row that score too badly for a release before the status reports it."""
_FOLLOWING: Final = 5
"""Versions after the active release whose scores show what the model has reached."""
_SURE: Final = 1.645
"""Standard errors of a sign test at 5 %; it takes three devices at least."""


class ReleaseStage(StrEnum):
    """The state of a release."""

    CANARY = "canary"
    """It is a canary release: only some devices have it."""
    ACTIVE = "active"
    """All other devices have it."""
    REPLACED = "replaced"
    """It was active until a later one was."""
    SKIPPED = "skipped"
    """A later version was released before all devices had it, or no device was in its stage."""
    WORSE = "worse"
    """Devices held it back, or scored it worse than the release before."""
    WITHDRAWN = "withdrawn"
    """An operator rolled it back."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ReleaseRecord:
    """One release.

    Attributes:
        release: The release as it appears in the manifest.
        stage: Its state.
        score: The score of its version, when it was released, or 0 if that was not measured.
        metric: The metric of the score, by its name among a version's metrics, or empty if it was not measured.
        judged: Whether the reports of the devices were counted.
        compared: Whether a round has asked devices to compare it with the release before, or no comparison is needed.
        comparison: The result of that comparison, or None.
        outdated: Whether its score is not a baseline for later versions, because the data have changed, or
            because it is unconfirmed.
        reason: Why it was released or rolled back.
    """

    release: Release
    stage: ReleaseStage
    score: float = 0.0
    metric: Annotated[str, Length(0, 40)] = ""
    judged: bool = False
    compared: bool = False
    comparison: Comparison | None = None
    outdated: bool = False
    reason: Annotated[str, Length(0, 300)] = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class ReleaseLog:
    """All releases, the latest last.

    Attributes:
        records: The most recent releases.
        held: Whether only operators release versions.
        decided: Time of the last decision, in unix milliseconds.
        restarted: The last version that an operator published or made by a rollback to another model than the active
            release, or 0.
    """

    records: Annotated[tuple[ReleaseRecord, ...], Length(0, _MAX_ROWS)] = ()
    held: bool = False
    decided: Count = 0
    restarted: Count = 0

    def last(self, stage: ReleaseStage) -> ReleaseRecord | None:
        """Return the latest release in a state."""
        return next((each for each in reversed(self.records) if each.stage is stage), None)

    @property
    def named(self) -> tuple[Release, ...]:
        """The releases that the manifest names: the canary one, then the active one."""
        found = (self.last(ReleaseStage.CANARY), self.last(ReleaseStage.ACTIVE))
        return tuple(each.release for each in found if each is not None)

    @property
    def needed(self) -> tuple[Release, ...]:
        """The releases whose files are kept: those in the manifest, and the rollback target."""
        before = self.last(ReleaseStage.REPLACED)
        return self.named if before is None else (*self.named, before.release)

    @property
    def objects(self) -> set[bytes]:
        """The names of the objects of the `needed` releases."""
        return {ref.digest for each in self.needed for ref in (each.card, each.file)}

    @property
    def to_compare(self) -> tuple[Release, ...]:
        """The latest release and the one that it replaces, until devices have compared them; else nothing."""
        record = self.last(ReleaseStage.CANARY) or self.last(ReleaseStage.ACTIVE)
        return () if record is None or record.compared or len(self.needed) < 2 else self.needed[:2]

    @property
    def was_rolled_back(self) -> bool:
        """Whether the latest release was rolled back because it is worse on devices."""
        return bool(self.records) and self.records[-1].stage is ReleaseStage.WORSE

    def is_due(self, version: int, every: int) -> bool:
        """Return whether enough versions were made since the last release, or since the first model."""
        return not self.held and version >= max((each.release.version for each in self.records), default=1) + every

    def continues_release(self, version: VersionRecord) -> bool:
        """Return whether a recent version was trained from the model that applications use, or they have none."""
        used = self.last(ReleaseStage.ACTIVE)
        if used is None:
            return True
        return used.release.version >= self.restarted and used.release.card.digest == version.card_ref.digest

    def is_as_good(self, score: Score | None, tolerance: float) -> bool:
        """Return whether a score is known to be within ``tolerance`` of the active release's, or better."""
        used = self.last(ReleaseStage.ACTIVE)
        if used is None or used.outdated or score is None or not score.confirmed or used.metric != _name(score):
            return False
        return worse_by(used.score, score.value, score.metric) <= tolerance

    def is_worse(self, score: Score | None, tolerance: float, *, since: int = 0) -> bool:
        """Return whether a confirmed score is worse than that of the best release by more than ``tolerance``.

        See `baseline` for the releases that count.
        """
        if score is None or not score.confirmed:
            return False
        best = self.baseline(score, since=since)
        return best is not None and worse_by(best.score, score.value, score.metric) > tolerance

    def baseline(self, score: Score, *, since: int = 0) -> ReleaseRecord | None:
        """Return the best release that a score can be compared with, or None.

        Scores on held-out examples count from version ``since`` on, so that an inflated score expires. Those of a
        model that an operator has replaced do not count. A release that an operator or the devices chose overrules
        the scores before it.
        """
        known: list[ReleaseRecord] = []
        for each in self.records:
            good = each.stage in (ReleaseStage.ACTIVE, ReleaseStage.REPLACED)
            if good and not each.outdated and each.metric == _name(score):
                known = [each] if each.reason else [*known, each]
        valid = (each for each in known if each.release.version >= max(self.restarted, since * score.held_out))
        return min(valid, key=lambda each: each.score if score.metric.lower_is_better else -each.score, default=None)

    def reference_versions(self, metrics_of: Callable[[int], Mapping[str, float]]) -> set[int]:
        """Return the versions whose held-out scores show whether a later one has collapsed.

        These are the good releases since the last one that an operator or the devices chose, and the neighbors of the
        latest one. Their scores never expire, but drift discards them.
        """
        found: set[int] = set()
        good = [each for each in self.records if each.stage in (ReleaseStage.ACTIVE, ReleaseStage.REPLACED)]
        for each in good:
            number = each.release.version
            has_drifted = each.outdated and not metrics_of(number).get(UNCONFIRMED)
            if each.reason or has_drifted:
                found.clear()
            if has_drifted:
                continue
            found.add(number)
            if each is good[-1]:
                found.update(range(number if each.reason else number - 1, number + _FOLLOWING + 1))
        return {number for number in found if number >= self.restarted}

    def before(self, record: ReleaseRecord) -> ReleaseLog:
        """Return the releases that were made before one of the `records`."""
        restarted = self.restarted if self.restarted <= record.release.version else 0
        return replace(self, records=self.records[: self.records.index(record)], restarted=restarted)

    def rescored(self, metric: Metric, metrics_of: Callable[[int], Mapping[str, float]]) -> ReleaseLog:
        """Return the releases with their scores in this metric, where ``metrics_of`` their version has one."""

        def rescore(record: ReleaseRecord) -> ReleaseRecord:
            # An operator may promote a round's version before the devices have measured it.
            unscored = not record.metric and record.release.version <= self.restarted
            if record.outdated or unscored or record.metric in (metric, metric.of_holdout):
                return record
            score = Score.of(metrics_of(record.release.version), metric)
            return replace(record, score=score.value, metric=_name(score)) if score and score.confirmed else record

        return replace(self, records=tuple(map(rescore, self.records)))

    def with_held_out_scores(self, metrics_of: Callable[[int], Mapping[str, float]]) -> ReleaseLog:
        """Return the releases with the confirmed held-out scores that ``metrics_of`` has for their versions."""

        def update(record: ReleaseRecord) -> ReleaseRecord:
            score = Score.of(metrics_of(record.release.version))
            if score is None or not score.confirmed or record.metric != score.metric.of_holdout:
                return record
            return replace(record, score=score.value) if score.held_out else record

        return replace(self, records=tuple(map(update, self.records)))

    def revalidated(self, scores: Mapping[int, Score | None]) -> ReleaseLog:
        """Replace all baseline scores with these scores on a new validation set, by version."""
        records = (
            replace(each, score=score.value, metric=_name(score), outdated=False)
            if (score := scores.get(each.release.version))
            else replace(each, outdated=True)
            for each in self.records
        )
        return replace(self, records=tuple(records))

    def forget_held_out_scores(self) -> ReleaseLog:
        """Discard the baseline scores on the devices' held-out examples."""
        kept = set(Metric)
        records = (each if each.metric in kept else replace(each, outdated=True) for each in self.records)
        return replace(self, records=tuple(records))

    def add(self, release: Release, score: Score | None, *, now: int, reason: str = "") -> ReleaseLog:
        """Release a version, for the devices that the release names.

        Devices are not asked to score a release with a ``reason``: an operator chose it, or they have scored it.
        """
        canary = release.is_canary
        now = self._next(now)
        log = self._end(ReleaseStage.CANARY, ReleaseStage.SKIPPED)
        if not canary:
            log = log._end(ReleaseStage.ACTIVE, ReleaseStage.REPLACED)
        elif log != self:
            # Devices of the old stage that are not in the new one must receive a later decision.
            log = log._again(ReleaseStage.ACTIVE, now)
        # Later releases repeat a rollback, for the devices that were offline.
        rollbacks = (release.rollback, *(each.release.rollback for each in self.records if not each.release.is_canary))
        record = ReleaseRecord(
            release=replace(release, decided=now, rollback=max(each for each in rollbacks if each <= release.version)),
            stage=ReleaseStage.CANARY if canary else ReleaseStage.ACTIVE,
            score=0.0 if score is None else score.value,
            metric="" if score is None else _name(score),
            compared=bool(reason),
            outdated=score is not None and not score.confirmed,
            reason=reason,
        )
        if len(log.records) >= _MAX_ROWS:
            oldest = next(each for each in log.records if each.release not in log.needed)
            log = replace(log, records=tuple(each for each in log.records if each is not oldest))
        return replace(log, records=(*log.records, record), decided=now)

    def keep_allowed(self, allows_card: Callable[[bytes], bool]) -> ReleaseLog:
        """Withdraw the earlier releases whose cards a new policy does not allow, so that no rollback leads to them."""
        records = (
            replace(each, stage=ReleaseStage.WITHDRAWN, reason="the policy no longer allows its model card")
            if each.stage is ReleaseStage.REPLACED and not allows_card(each.release.card.digest)
            else each
            for each in self.records
        )
        return replace(self, records=tuple(records))

    def promote(self, now: int) -> ReleaseLog:
        """Promote the canary release to all devices."""
        canary = self.last(ReleaseStage.CANARY)
        assert canary is not None
        now = self._next(now)
        everywhere = replace(canary.release, decided=now, fraction=1.0, labels={}, sites=())
        log = self._end(ReleaseStage.ACTIVE, ReleaseStage.REPLACED)
        record = replace(canary, release=everywhere, stage=ReleaseStage.ACTIVE, judged=True)
        return replace(log, records=tuple(record if each is canary else each for each in log.records), decided=now)

    def roll_back(self, stage: ReleaseStage, reason: str, now: int) -> ReleaseLog | None:
        """End the latest release; the one before it is active again. Return None if there is none before it.

        Args:
            stage: The state that it gets.
            reason: The reason, as operators see it.
            now: The current time, in unix milliseconds.
        """
        now = self._next(now)
        if self.last(ReleaseStage.CANARY) is not None:
            log = self._end(ReleaseStage.CANARY, stage, reason)
            # The devices of the stage must receive a decision that is later than the one that released it.
            return log._again(ReleaseStage.ACTIVE, now)
        if self.last(ReleaseStage.REPLACED) is None:
            return None
        return self._end(ReleaseStage.ACTIVE, stage, reason)._again(ReleaseStage.REPLACED, now)

    def _again(self, stage: ReleaseStage, now: int) -> ReleaseLog:
        """Reactivate the latest release in a state, with a new decision."""
        old = self.last(stage)
        if old is None:
            return replace(self, decided=now)
        record = replace(
            old, stage=ReleaseStage.ACTIVE, release=replace(old.release, decided=now), judged=True, compared=True
        )
        return replace(self, records=tuple(record if each is old else each for each in self.records), decided=now)

    def _end(self, stage: ReleaseStage, after: ReleaseStage, reason: str = "") -> ReleaseLog:
        old = self.last(stage)
        if old is None:
            return self
        record = replace(old, stage=after, reason=reason or old.reason)
        return replace(self, records=tuple(record if each is old else each for each in self.records))

    def _next(self, now: int) -> int:
        # Devices follow the latest decision, even after this machine's clock was set back.
        return max(now, self.decided + 1)


def _name(score: Score) -> str:
    return score.metric.of_holdout if score.held_out else str(score.metric)


@dataclass(frozen=True, slots=True)
class Verdict:
    """The devices' reports on a release.

    Attributes:
        devices: Connected or sleeping devices that the release is for.
        held_back: How many of them hold it back, by reason.
    """

    devices: int = 0
    held_back: Mapping[str, int] = field(default_factory=dict)

    @classmethod
    def of(cls, release: Release, lists: Iterable[DeviceList]) -> Verdict:
        """Count the devices in the gateways' lists."""
        devices = 0
        reasons = dict[str, int]()
        for device in (device for each in lists for device in each.devices):
            # An offline device has not seen the release, so its last report is about another one. A device that is not
            # ready cannot store or check it.
            cannot_judge = device.state in (MemberState.LOST, MemberState.DISCONNECTED, MemberState.NOT_READY)
            if not cannot_judge and is_for(release, device.id, site=device.site, labels=device.labels):
                devices += 1
                # A full disk says nothing about the model.
                if device.held_back not in ("", HeldBack.NOT_STORED):
                    reasons[device.held_back] = reasons.get(device.held_back, 0) + 1
        return cls(devices, reasons)

    @property
    def is_worse(self) -> bool:
        """Whether so many devices hold the release back that all others should not use it."""
        count = sum(self.held_back.values())
        return count >= min(_JURY, self.devices) and count > _TOO_MANY * self.devices

    def __str__(self) -> str:
        reasons = ", ".join(f"{reason} ({count})" for reason, count in sorted(self.held_back.items()))
        return f"{sum(self.held_back.values())} of {self.devices} devices are holding it back: {reasons}"


def as_canary(release: Release, config: ReleaseConfig) -> Release:
    """Return the release as a canary release, limited to the configured devices."""
    return replace(release, fraction=config.fraction, labels=config.labels, sites=config.sites)


def judge(log: ReleaseLog, lists: Iterable[DeviceList], now: int, *, obstacle: str = "") -> ReleaseLog:
    """Promote the latest release to all devices or roll it back, based on its devices' reports.

    An ``obstacle`` says why the previous release must not be used again.
    """
    record = log.last(ReleaseStage.CANARY) or log.last(ReleaseStage.ACTIVE)
    assert record is not None
    verdict = Verdict.of(record.release, lists)
    if verdict.is_worse:
        back = _roll_back_worse(log, str(verdict), now, obstacle)
        if back is not None:
            return back
    elif not verdict.devices and record.stage is ReleaseStage.CANARY:
        _log.error(
            "the canary release of version %d selects no device. Check fraction, labels and sites.",
            record.release.version,
        )
        return log.roll_back(ReleaseStage.SKIPPED, "it selects no connected device", now) or log
    elif record.stage is ReleaseStage.CANARY and not log.held:
        _log.info("version %d is released to all devices", record.release.version)
        return log.promote(now)
    judged = replace(record, judged=True)
    return replace(log, records=tuple(judged if each is record else each for each in log.records))


def sure_gain(comparison: Comparison, metric: Metric) -> float:
    """Return how much better the newer version is, in the unit of ``tolerance``; 0 if chance may explain it.

    This is a sign test with one vote per device, so that no single device decides.
    """
    gain = -worse_by(comparison.older, comparison.newer, metric)
    votes = comparison.better - comparison.worse
    sure = gain * votes > 0 and abs(votes) > _SURE * math.sqrt(comparison.better + comparison.worse)
    return gain if sure else 0.0


def judge_scores(
    log: ReleaseLog, comparison: Comparison | None, metric: Metric, *, tolerance: float, now: int, obstacle: str = ""
) -> ReleaseLog:
    """Record how the releases `ReleaseLog.to_compare` scored on devices, and roll the newer one back if it is worse.

    An ``obstacle`` says why the older one must not be used again.
    """
    record = log.last(ReleaseStage.CANARY) or log.last(ReleaseStage.ACTIVE)
    assert record is not None
    scored = replace(record, compared=True, comparison=comparison)
    log = replace(log, records=tuple(scored if each is record else each for each in log.records))
    if comparison is None or sure_gain(comparison, metric) >= -tolerance:
        return log
    reason = (
        f"worse on {comparison.worse} of {comparison.devices} devices: {metric} {comparison.newer:.4g}, previously "
        f"{comparison.older:.4g}"
    )
    return _roll_back_worse(log, reason, now, obstacle) or log


def _roll_back_worse(log: ReleaseLog, reason: str, now: int, obstacle: str) -> ReleaseLog | None:
    """Roll back the latest release; return None if there is no usable one before it."""
    version = log.named[0].version
    if obstacle:
        _log.error("release of version %d: %s. It is not rolled back, because %s.", version, reason, obstacle)
        return None
    back = log.roll_back(ReleaseStage.WORSE, reason, now)
    if back is not None:
        _log.error("release of version %d: %s. Rolling back to the previous release.", version, reason)
    return back


def due(log: ReleaseLog, config: ReleaseConfig) -> int | None:
    """Return when to call `judge`, in unix milliseconds, or None."""
    record = log.last(ReleaseStage.CANARY) or log.last(ReleaseStage.ACTIVE)
    # A canary release that waited for the end of a hold is judged again.
    if record is None or (record.judged and (log.held or record.stage is ReleaseStage.ACTIVE)):
        return None
    return record.release.decided + round(config.seconds * 1000)


def candidate(
    log: ReleaseLog,
    config: ReleaseConfig,
    *,
    base: VersionRecord,
    made: VersionRecord,
    last: bool,
    monitor: Metric | None = None,
    caught_up: bool = False,
) -> VersionRecord | None:
    """Return the version to release after a round, or None.

    Args:
        log: The releases so far.
        config: The ``[release]`` table.
        base: The version that the round started from, with the devices' measurements of it.
        made: The version that it made.
        last: Whether no round follows, so that no later version can be released.
        monitor: The metric that decides, or None for the model's own.
        caught_up: Whether unconfirmed scores show that ``base`` is as good as the active release, and may decide that.
    """
    # Devices measure a version in the round that starts from it, so without a validation set the latest is unknown.
    validated = (score := Score.of(made.metrics, monitor)) is not None and not score.held_out
    chosen = made if validated else base
    if not log.is_due(chosen.version, 1 if last else config.every):
        return None
    # Rounds may be faster than stages. If each release ended the stage before it, none would ever be active.
    if log.last(ReleaseStage.CANARY) is not None and not last:
        return None
    score = Score.of(chosen.metrics, monitor)
    since = chosen.version - 2 * _long_time(config)
    if not log.continues_release(chosen):
        return chosen if caught_up or log.is_as_good(score, config.tolerance) else None
    return None if log.is_worse(score, config.tolerance, since=since) else chosen


def blocked(log: ReleaseLog, config: ReleaseConfig, scores: Sequence[tuple[int, Score]], promote: str) -> str:
    """Return a warning if the latest versions all score too badly for a release; else an empty string.

    Args:
        log: The releases so far.
        config: The ``[release]`` table.
        scores: Recent versions and their scores, latest first.
        promote: The command that releases the first of them.
    """
    if len(scores) < _BLOCKED or not log.is_due(scores[_BLOCKED - 1][0], 1):
        return ""
    version, score = scores[0]
    since = version - 2 * _long_time(config)
    best = log.baseline(score, since=since)
    if best is None or not all(log.is_worse(each, config.tolerance, since=since) for _, each in scores[:_BLOCKED]):
        return ""
    cause = (
        "New data, such as a new class, also lowers a held-out score"
        if score.held_out
        else "If the validation set lacks new data, such as a new class, add it and restart the coordinator"
    )
    return (
        f"releases are blocked: version {version} has {_name(score)} {score.value:.4g}, but release "
        f"{best.release.version} had {best.score:.4g}. {cause}. To release it anyway, run `{promote}`, or raise "
        "release.tolerance"
    )


def overdue(log: ReleaseLog, config: ReleaseConfig, latest: int) -> str:
    """Return a warning if applications use a version that is far older than ``latest``; else an empty string."""
    used = log.last(ReleaseStage.ACTIVE)
    if used is None or log.held or latest - used.release.version <= _long_time(config):
        return ""
    return (
        f"applications still use version {used.release.version}, although the latest is {latest}: no later version "
        f"passed its checks. See `fleetfed release list`, or release one with `fleetfed release promote {latest}`"
    )


def _long_time(config: ReleaseConfig) -> int:
    """Return after how many versions a release is overdue. After twice as many, its held-out score expires."""
    return max(10, 3 * config.every)
