"""The rules of releases. The observers and the commands collect facts, and call these functions. Pure.

1. Applications keep their file until a comparison or an operator replaces it (`decide`).
2. Nothing that was trained from withdrawn weights is released automatically (`holds`).
3. During a canary's trial, nothing else is released automatically (`apply`).
4. Every wait is shown, and ends only with its cause (`waits`, `track_wrong_unit`).
5. A rollback is a promotion of an earlier release (`promote`).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from enum import StrEnum
from itertools import islice
from typing import Final

from fleetfed.cloud_coordinator.coordinator.config import ReleaseConfig
from fleetfed.cloud_coordinator.coordinator.release import advice, gate
from fleetfed.cloud_coordinator.coordinator.release.gate import Decision, Evidence
from fleetfed.cloud_coordinator.coordinator.release.log import ReleaseLog, ReleaseStage
from fleetfed.cloud_coordinator.coordinator.release.rollout import Verdict
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.wire.decisions import MAX_WRONG_UNIT_REPORTERS
from fleetfed.shared.wire.lineage import NEXT_VERSION, FailedCanary, Lineage
from fleetfed.shared.wire.messages import Release

_MIN_WRONG_UNIT_DEVICES: Final = 2
_MIN_WRONG_UNIT_FRACTION: Final = 0.1
"""Releases wait if at least this fraction of the devices, and `_MIN_WRONG_UNIT_DEVICES`, report a wrong unit."""


class Wait(StrEnum):
    """Why applications do not get new versions automatically."""

    HOLD = "hold"
    WITHDRAWN = "withdrawn"
    WRONG_UNIT = "wrong_unit"
    TRIAL = "trial"
    PROMOTION = "promotion"
    """No comparison can vouch for the latest candidate."""


def holds(log: ReleaseLog, version: int = NEXT_VERSION) -> list[Wait]:
    """Return what forbids the automatic release of a version, whatever it scores. The default is the next one."""
    wrong_unit = log.wrong_unit and not log.ignores_wrong_unit
    causes = {Wait.HOLD: log.held, Wait.WITHDRAWN: log.withdrawn_ancestor(version), Wait.WRONG_UNIT: wrong_unit}
    return [cause for cause, applies in causes.items() if applies]


def waits(log: ReleaseLog) -> list[Wait]:
    """Return everything that the next version, the latest candidate or a canary whose trial has passed waits for."""
    causes = holds(log)
    if log.canary is not None and log.canary.judged:
        causes += holds(log, log.canary.release.version)
    if log.canary is not None and log.waiting:
        causes.append(Wait.TRIAL)
    if log.failed and log.failed[-1].needs_promotion:
        causes.append(Wait.PROMOTION)
    return list(dict.fromkeys(causes))


def is_due(log: ReleaseLog, version: int, config: ReleaseConfig, *, is_last: bool) -> bool:
    """Return whether a version is a candidate. A run's last version is one despite ``every`` or a hold."""
    released = max((record.release.version for record in log.records), default=1)
    if version <= released or (holds(log, version) and not is_last):
        return False
    # The devices differ between rounds, so a worse version would soon pass by chance if every round compared.
    # And if asking makes rounds fail, asking in every round would cost most of them.
    asked = [each.version for each in log.rejected if each.lacks_comparison or (each.scores and each.scores.held_out)]
    return is_last or version >= max([released, *asked]) + config.every


def must_wait(log: ReleaseLog, version: int) -> bool:
    """Return whether a trial or a hold postpones the decision about a candidate."""
    return log.canary is not None or bool(holds(log, version))


def freed_candidate(log: ReleaseLog) -> int:
    """Return the waiting candidate once it can be decided, and else 0."""
    return 0 if must_wait(log, log.waiting) else log.waiting


def decide(log: ReleaseLog, evidence: Evidence, config: ReleaseConfig) -> Decision | None:
    """Decide about a candidate. Return None to leave it to a later round or to an operator."""
    decision = gate.decide(evidence, lost=log.lost, tolerance=config.tolerance)
    if decision is None or decision.rejection or not evidence.arrived_trained:
        return decision
    original = evidence.near_chance_original
    # A release that was trained from such an original shows that an operator has accepted the data.
    is_accepted = original != log.active_version and log.lineage.descends(log.active_version, original)
    doubts = {
        advice.NOT_COMPARED_REASON: decision.scores is None,
        advice.ADDED_CLASS_REASON: evidence.lacks_old_classes,
        advice.NEAR_CHANCE_REASON: original and not is_accepted,
    }
    doubt = next((reason for reason, applies in doubts.items() if applies), "")
    return replace(decision, rejection=doubt, is_doubted=True) if doubt else decision


def apply(
    log: ReleaseLog, decision: Decision, release: Release | None, config: ReleaseConfig, now: Milliseconds
) -> ReleaseLog:
    """Carry out a decision. ``release`` is the candidate's, for all devices, unless the decision rejects it."""
    if must_wait(log, decision.version):
        return replace(log, waiting=decision.version)
    log = replace(log, waiting=0)
    if release is None:
        return log.reject(decision)
    # Devices do not sign their reports, so a failed canary holds nothing. Its devices try its descendants first.
    failed = (each for each in reversed(log.lineage.failed_canaries) if log.is_new_in(decision.version, each.version))
    first = next(failed, None)
    recipients = first or config
    release = replace(release, fraction=recipients.fraction, labels=recipients.labels, sites=recipients.sites)
    return log.add(replace(release, sample=first.sample if first else b""), now=now, decision=decision)


def promote(log: ReleaseLog, release: Release, now: Milliseconds, *, withdraws: str | None = None) -> ReleaseLog:
    """Release a version as an operator. For all devices, that withdraws the newer releases, and ends a trial.

    Args:
        log: The release history.
        release: The release, with its devices.
        now: The current time, in unix milliseconds.
        withdraws: For a rollback, why the latest release is withdrawn.
    """
    if withdraws is not None:
        log = log.withdraw(log.named[0].version, withdraws)
    elif not release.is_canary:
        for newer in sorted(version for version in log.usable_versions if version > release.version):
            log = log.withdraw(newer, f"an operator released the older version {release.version}")
    waiting = 0 if log.waiting == release.version else log.waiting
    return replace(log, waiting=waiting).add(release, now=now, reason="released by an operator")


def roll_back(log: ReleaseLog, target: Release | None, reason: str, now: Milliseconds) -> ReleaseLog:
    """Withdraw the latest release, and promote the `ReleaseLog.rollback_target`. A first canary has none."""
    if target is not None:
        return promote(log, target, now, withdraws=reason)
    return log.withdraw(log.named[0].version, reason).end_canary(ReleaseStage.WITHDRAWN, reason, now)


def resume(log: ReleaseLog) -> ReleaseLog:
    """End an operator's hold. Without one, end the wait for a wrong unit, although devices may still report it."""
    return replace(log, held=False) if log.held else replace(log, ignores_wrong_unit=bool(log.wrong_unit))


def end_trial(log: ReleaseLog, verdict: Verdict, now: Milliseconds) -> ReleaseLog:
    """Promote, roll back or skip the canary release, given its devices' reports. During a hold, it stays a canary."""
    assert log.canary is not None
    release, lost = log.canary.release, log.canary.lost
    if verdict.untested:
        return log.mark_canary(untested=verdict.untested).end_canary(ReleaseStage.SKIPPED, verdict.untested.reason, now)
    if verdict.is_worse:
        failed = FailedCanary(
            version=release.version,
            sample=release.sample or release.sha256,
            fraction=release.fraction,
            labels=release.labels,
            sites=release.sites,
        )
        log = replace(log, lineage=log.lineage.merge(Lineage(failed_canaries=(failed,))))
        return log.end_canary(ReleaseStage.WORSE, str(verdict), now)
    if holds(log, release.version):
        return log.mark_canary(judged=True)
    return log.add(release.for_all, now=now, lost=lost)


def trial_end_time(log: ReleaseLog, config: ReleaseConfig) -> Milliseconds | None:
    """Return when to call `end_trial`, in unix milliseconds, or None."""
    canary = log.canary
    # A canary release that was judged during a hold is judged again when the hold ends.
    if canary is None or (canary.judged and holds(log, canary.release.version)):
        return None
    return canary.release.decided + round(config.seconds * 1000)


def track_wrong_unit(
    log: ReleaseLog, reporting: Mapping[str, str], *, devices: int, is_resolved: Callable[[str, str], bool]
) -> ReleaseLog:
    """Begin or end the wait for a wrong unit. A reporter that falls silent still counts.

    Args:
        log: The release history.
        reporting: The site of each device that reports a wrong unit now.
        devices: The number of devices in the fleet.
        is_resolved: Returns whether a device at a site has good data again, or has left the fleet.
    """
    is_widespread = len(reporting) >= max(_MIN_WRONG_UNIT_DEVICES, _MIN_WRONG_UNIT_FRACTION * devices)
    reporters = {name: site for name, site in log.wrong_unit.items() if not is_resolved(name, site)}
    is_ignored = log.ignores_wrong_unit
    # An operator's answer covers the reporters of that time. Reports of only other devices begin a new wait.
    if is_ignored and is_widespread and reporters.keys().isdisjoint(reporting):
        reporters, is_ignored = {}, False
    if is_widespread:
        reporters = dict(islice((reporters | dict(reporting)).items(), MAX_WRONG_UNIT_REPORTERS))
    if len(reporters) < _MIN_WRONG_UNIT_DEVICES:
        reporters, is_ignored = {}, False
    return replace(log, wrong_unit=reporters, ignores_wrong_unit=is_ignored)
