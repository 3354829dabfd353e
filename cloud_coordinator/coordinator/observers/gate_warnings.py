"""Tell the operator why the gate releases nothing or compares badly, and what to do about it."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from fleetfed.cloud_coordinator.coordinator.machine.state_machine import CoordinatorMachine
from fleetfed.cloud_coordinator.coordinator.observers.gate import GateObserver
from fleetfed.cloud_coordinator.coordinator.observers.mistakes import MistakeObserver
from fleetfed.cloud_coordinator.coordinator.release.gate import Decision
from fleetfed.cloud_coordinator.coordinator.release.registry import ModelRegistry
from fleetfed.cloud_coordinator.coordinator.round.observer import Findings, Observer
from fleetfed.cloud_coordinator.coordinator.round.result import ClosedRound
from fleetfed.shared.wire.metric import Metric

_REJECTED_CANDIDATES_TO_WARN: Final = 3


@dataclass(kw_only=True, eq=False)
class GateWarnings(Observer):
    """Derives its warnings from the release log, so they survive a restart."""

    machine: CoordinatorMachine
    registry: ModelRegistry
    gate: GateObserver
    mistakes: MistakeObserver

    def record(self, result: ClosedRound) -> Findings:
        """Do nothing, because the gate stores its decisions."""
        return Findings()

    def warnings(self) -> Iterator[str]:
        """Warn if releases are not compared, wait for a comparison or a gain, or are blocked."""
        if reason := self._uncompared_reason():
            yield f"releases are not compared, so a new one may be worse than the one before it. {reason}"
        if warning := self.rejection_warning():
            yield warning
        if note := self._no_gain_note():
            yield note

    def _no_gain_note(self) -> str:
        """Explain why a candidate within the tolerance is not released. That is healthy, so it fires no alert."""
        log = self.registry.releases
        if log.is_held or not log.rejected or not log.rejected[-1].lacks_gain:
            return ""
        latest = log.rejected[-1]
        advice = self.mistakes.promotion_advice(latest.version, "If the version has learned one")
        return (
            f"version {latest.version} is not released, because {latest.rejection}. The scores may miss a rare or "
            f"added class. {advice}"
        )

    def rejection_warning(self) -> str:
        """Return why applications do not get the latest candidate, or an empty string if that needs no attention."""
        log = self.registry.releases
        if log.is_held or not log.failed or self.mistakes.holds_releases:
            return ""
        latest = log.failed[-1]
        if latest.lacks_comparison:
            advice = self.mistakes.promotion_advice(latest.version, "To release it without a comparison")
            # One device can hide the comparison. That must not turn a rejection into advice to release.
            if worse := [decision for decision in log.failed if not decision.lacks_comparison]:
                advice = f"Version {worse[-1].version} before it was rejected, because {worse[-1].rejection}"
            return f"releases wait: version {latest.version} is not released, because {latest.rejection}. {advice}"
        if not (latest.is_unusable or len(log.failed) >= _REJECTED_CANDIDATES_TO_WARN or self._run_released_nothing):
            return ""
        return (
            f"releases are blocked: version {latest.version} was rejected, because {latest.rejection}. "
            f"{self._advice(latest)}. See docs/how-to/releases.md"
        )

    def _uncompared_reason(self) -> str:
        """Return why the next release will not be compared, or an empty string."""
        latest = self.registry.versions.latest
        config = self.machine.run.config
        if latest is None or self.registry.releases.active is None or self.registry.releases.is_held:
            return ""
        is_validated = any(metric in latest.metrics for metric in ([config.monitor] if config.monitor else Metric))
        if self.registry.versions.evaluator is not None and is_validated:
            return ""
        if config.privacy is not None:
            return "With differential privacy, only a [validation] set can compare them"
        if self.gate.can_compare(latest) is False:
            return "The devices cannot compare them. Configure a [validation] set, or see docs/how-to/releases.md"
        return ""

    @property
    def _run_released_nothing(self) -> bool:
        started_from = self.registry.versions.latest_number - self.machine.versions_made
        return not self.machine.has_rounds_left and self.registry.released_version <= started_from

    def _advice(self, rejected: Decision) -> str:
        sentences = ["Check the round settings and the devices' data"]
        if released := self.registry.released_version:
            rollback = self.registry.command(f"model rollback {released}")
            sentences.append(f"To train from the release again, run `{rollback}` while no round is open")
        scores = rejected.scores
        is_mean_of_devices = scores is not None and scores.held_out and scores.metric is Metric.BALANCED_ACCURACY
        # Class weights buy recall with false alarms, so even a large loss may be what the operator wants.
        may_be_better = not rejected.is_unusable or (
            is_mean_of_devices and self.machine.run.config.training.class_weight
        )
        if may_be_better and is_mean_of_devices:
            sentences.append(
                "A device without a rare class scores only its false alarms. If few devices have that class, set "
                "`monitor` to a metric of the whole fleet, such as auc"
            )
        if may_be_better:
            sentences.append(self.mistakes.promotion_advice(rejected.version, "To release the version anyway"))
        return ". ".join(sentences)
