"""Tell the operator why the gate releases nothing or compares badly, and what to do about it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from fleetfed.cloud_coordinator.coordinator.machine.state_machine import CoordinatorMachine
from fleetfed.cloud_coordinator.coordinator.observers.gate import GateObserver
from fleetfed.cloud_coordinator.coordinator.observers.mistakes import MistakeObserver
from fleetfed.cloud_coordinator.coordinator.release import rules
from fleetfed.cloud_coordinator.coordinator.release.gate import Decision
from fleetfed.cloud_coordinator.coordinator.release.registry import ModelRegistry
from fleetfed.cloud_coordinator.coordinator.release.rules import Wait
from fleetfed.cloud_coordinator.coordinator.round.observer import Findings, Observer
from fleetfed.cloud_coordinator.coordinator.round.result import ClosedRound
from fleetfed.shared.errors import ConfigError, StorageError
from fleetfed.shared.wire.metric import Metric, Score

_REJECTED_CANDIDATES_TO_WARN: Final = 3
_MAX_NAMED_DEVICES: Final = 3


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
        """Warn if releases wait, are not compared, lack a gain, or are blocked."""
        yield from self.waits().values()
        if not rules.holds(self.registry.releases):
            yield from filter(None, [self._uncompared_warning(), self._blocked_warning(), self._no_gain_note()])

    def waits(self) -> dict[Wait, str]:
        """Return what automatic releases wait for, each with its way out."""
        waits = {cause: self._describe(cause) for cause in rules.waits(self.registry.releases)}
        latest = self.registry.versions.latest
        if latest is not None and Wait.WITHDRAWN not in waits and not self.registry.releases.continues_release(latest):
            waits.setdefault(Wait.PROMOTION, self._other_model_warning())
        return waits

    @property
    def needs_attention(self) -> bool:
        """Whether the gate has kept the latest candidate from applications, for a reason that an operator must see."""
        log = self.registry.releases
        return not rules.holds(log) and (Wait.PROMOTION in rules.waits(log) or bool(self._blocked_warning()))

    def _describe(self, cause: Wait) -> str:
        log = self.registry.releases
        command = self.registry.command
        retrain = command(f"model rollback {self.registry.released_version or 'VERSION'}")
        resume = command("release hold --off")
        match cause:
            case Wait.HOLD:
                return f"automatic releases are held by an operator. To resume them, run `{resume}`"
            case Wait.WITHDRAWN:
                version = log.withdrawn_ancestor() or log.withdrawn_ancestor(log.named[0].version)
                return (
                    f"automatic releases are held, because version {version} was rolled back, and later versions "
                    f"descend from it. Train from the release again with `{retrain}`, or accept one of them with "
                    f"`{command('release promote VERSION')}`"
                )
            case Wait.WRONG_UNIT:
                return (
                    "releases wait, because several devices report a wrong unit or column order, such as "
                    f"{', '.join(list(log.wrong_unit)[:_MAX_NAMED_DEVICES])}. Other devices may have the same mistake "
                    "without the labels to notice it, and teach it to new versions. Correct the data. If versions were "
                    f"trained on it, run `{retrain}` while no round is open. To end the wait anyway, run `{resume}`"
                )
            case Wait.TRIAL:
                return (
                    f"version {log.waiting} waits for the trial of the canary release {log.named[0].version}. To end "
                    f"that now, run `{command('release promote')}` or `{command('release rollback')}`"
                )
            case Wait.PROMOTION:
                latest = log.failed[-1]
                advice = self.mistakes.promotion_advice(latest.version, "To release it anyway")
                # One device can hide the comparison. That must not turn a rejection into advice to release.
                if worse := [decision for decision in log.failed if not decision.needs_promotion]:
                    advice = f"Version {worse[-1].version} before it was rejected, because {worse[-1].rejection}"
                return f"releases wait: version {latest.version} is not released, because {latest.rejection}. {advice}"

    def _other_model_warning(self) -> str:
        """Say that the fleet trains a different model than applications use."""
        warning = (
            "applications do not use the model that is being trained. It is released automatically only if a "
            "comparison shows that it is as good as the active release"
        )
        if self.registry.versions.has_nothing_to_train:
            warning = "applications do not use the latest description of the detector"
        if (version := self._promotable_version()) and not self.registry.releases.withdrawn_ancestor(version):
            warning += f". To release it now, run `{self.registry.promote_command(version)}`"
        return warning

    def _promotable_version(self) -> int:
        """Return the version to suggest for release, or 0 if it is unusable. Prefer the latest one with a score."""
        log = self.registry.releases
        if any(decision.is_unusable for decision in log.failed):
            return 0
        for record in self.registry.versions.recent:
            if record.version >= log.restarted and Score.of(record.metrics) is not None:
                # After a software downgrade, the card may be unreadable. That must not break the status.
                with suppress(ConfigError, StorageError):
                    return 0 if self.registry.guessing_reason(record) else record.version
        return self.registry.versions.latest_number

    def _no_gain_note(self) -> str:
        """Explain why a candidate within the tolerance is not released. That is healthy, so it fires no alert."""
        log = self.registry.releases
        if not log.rejected or not log.rejected[-1].lacks_gain:
            return ""
        latest = log.rejected[-1]
        advice = self.mistakes.promotion_advice(latest.version, "If the version has learned one")
        return (
            f"version {latest.version} is not released, because {latest.rejection}. The scores may miss a rare or "
            f"added class. {advice}"
        )

    def _blocked_warning(self) -> str:
        """Return why the gate has rejected the latest candidates, or an empty string if that needs no attention."""
        log = self.registry.releases
        if not log.failed or (latest := log.failed[-1]).needs_promotion:
            return ""
        if not (latest.is_unusable or len(log.failed) >= _REJECTED_CANDIDATES_TO_WARN or self._run_released_nothing):
            return ""
        return (
            f"releases are blocked: version {latest.version} was rejected, because {latest.rejection}. "
            f"{self._advice(latest)}. See docs/how-to/releases.md"
        )

    def _uncompared_warning(self) -> str:
        """Say in advance if nothing will compare the next candidate, and what follows from that."""
        versions = self.registry.versions
        latest = versions.latest
        config = self.machine.run.config
        if latest is None or self.registry.releases.active is None:
            return ""
        is_validated = any(metric in latest.metrics for metric in ([config.monitor] if config.monitor else Metric))
        if versions.evaluator is not None and is_validated:
            return ""
        if config.privacy is not None:
            reason = "With differential privacy, only a [validation] set can compare them"
        elif self.gate.can_compare(latest) is False:
            reason = "The devices cannot compare them. Configure a [validation] set, or see docs/how-to/releases.md"
        else:
            return ""
        with suppress(ConfigError, StorageError):
            if versions.card(latest).counts_as_trained:
                return f"releases are not compared, so each one waits for a promotion. {reason}"
        return f"releases are not compared, so a new one may be worse than the one before it. {reason}"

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
