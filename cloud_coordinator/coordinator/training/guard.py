"""Guard against divergence: evaluate every version, and pause rounds and restore a good one if it diverged.

With a validation set, a version is judged before it is published, so a diverged one is never published. Without one,
devices measure a round's base version on their held-out examples. Divergence then shows one round later, and that round
produces no version either. In both cases rounds pause, and the last good version is published again unless it is the
latest one. Unconfirmed scores (`votes`) count too, because the worst that a forged score can do is pause the rounds.

A version that one sum has ruined (`ruin`, `step_limit`) is discarded. Rounds continue, and search for the device.

New data can look like divergence. So the guard lowers its expectations if the same version scores worse when it is
scored again. That happens at the start of the next run, and after a version was restored.
"""

from __future__ import annotations

import asyncio
import logging
import math
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import Annotated, Any, Final

from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig
from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig, TrainingConfig
from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore, decode_stored_message
from fleetfed.cloud_coordinator.coordinator.storage.tables import Origin, RoundRecord, VersionRecord
from fleetfed.cloud_coordinator.coordinator.training.divergence import (
    DivergenceVerdict,
    MeasuredOn,
    Quality,
    QualityHistory,
    adjust_for_new_data,
    is_guessing,
    judge,
    loss_explosion,
)
from fleetfed.cloud_coordinator.coordinator.training.ruin import ScoreTrend
from fleetfed.cloud_coordinator.coordinator.training.step_limit import RunProgress, StepLimit
from fleetfed.cloud_coordinator.coordinator.training.versions import RoundVersion, Versions
from fleetfed.shared.aggregate.meta import MetaSum, Report
from fleetfed.shared.assignments import overrides_of
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.control.tables import to_table
from fleetfed.shared.errors import ConfigError, RemoteProtocolError
from fleetfed.shared.model.card import ModelCard, Task
from fleetfed.shared.model.measurement import measure
from fleetfed.shared.schema import Length
from fleetfed.shared.wire import codec, limits
from fleetfed.shared.wire.fields import Count
from fleetfed.shared.wire.messages import DeclineReason, Proposal
from fleetfed.shared.wire.metric import Metric, Score

_log = logging.getLogger(__name__)

GUARD_STATE_DOCUMENT: Final = "standing"
_SCHEDULING_SETTINGS: Final = frozenset(
    (
        "rounds",
        "metrics",
        "monitor",
        "target",
        "early_stopping",
        "interval",
        "repeat",
        "start_when",
        "quorum_fraction",
        "quorum_minimum",
        "deadline",
        "expires",
        "stop_at_divergence",
    )
)
"""These settings control when rounds run. They cannot harm a model."""
_LEARNING_RATE_SETTING: Final = "training.learning_rate"
_SUSPECT_TO_USUAL_NORM_RATIO: Final = 3.0
"""A device is a suspect if the norm of its update is this many times the usual norm."""
_MAX_NAMED_SUSPECTS: Final = 3
"""The advice for operators names at most this many settings or devices."""
_GOOD_VERSIONS_TO_TRUST_SETTINGS: Final = 3
"""After this many good versions, changed settings are no longer blamed for a ruined version."""
_DISCARDS_IN_A_ROW_TO_PAUSE: Final = 10
"""Rounds pause after this many ruined versions in a row."""
_MAX_ACCURACY_NOISE: Final = 0.05
"""With more DP noise, a large drop in accuracy may be random."""


def changed_settings(before: Mapping[str, str], after: Mapping[str, str]) -> tuple[str, ...]:
    """Return the names of settings that differ; numbers that changed by the largest factor come first."""

    def factor(name: str) -> float:
        try:
            old = abs(float(before[name]))
            new = abs(float(after[name]))
        except ValueError:
            return 0.0
        return abs(math.log(new / old)) if old and new else 0.0

    names = [name for name in sorted(after) if name in before and before[name] != after[name]]
    return tuple(sorted(names, key=lambda name: -factor(name)))


Settings = Mapping[str, str]


@dataclass(frozen=True, slots=True, kw_only=True)
class GuardState:
    """The durable state of `DivergenceGuard`.

    Attributes:
        standing: The measured quality of the recent versions.
        good: Settings of the last round whose version is known to be good.
        latest: Settings of the round that made the latest version.
        stops: The number of divergences since the last good version.
        course: A summary of all versions' scores on the validation set.
        configured: The settings of the last good round as configured, before any learning rate schedule is applied.
        proven: The number of consecutive good versions with the ``configured`` settings.
        discarded: The number of ruined versions since the last good version or pause.
        step_limit: The limit on steps that follows from the last pause, or None.
    """

    standing: QualityHistory = field(default_factory=QualityHistory)
    good: Annotated[dict[str, str], Length(0, 300)] = field(default_factory=dict)
    latest: Annotated[dict[str, str], Length(0, 300)] = field(default_factory=dict)
    stops: Count = 0
    course: ScoreTrend = field(default_factory=ScoreTrend, metadata=codec.SPARSE)
    configured: Annotated[dict[str, str], Length(0, 300)] = field(default_factory=dict, metadata=codec.SPARSE)
    proven: Count = field(default=0, metadata=codec.SPARSE)
    discarded: Count = field(default=0, metadata=codec.SPARSE)
    step_limit: StepLimit | None = field(default=None, metadata=codec.SPARSE)


@dataclass(frozen=True, slots=True, kw_only=True)
class Judgment:
    """The result of judging the model after a round.

    Attributes:
        state: The state to store, in the same transaction as the version or the pause.
        divergence: What happened, or empty for a good version.
        advice: After divergence, the suspected cause and how to continue.
        restored: After divergence, the older version to publish again, or None if the latest one stays.
        ruin: Why the version is discarded although rounds continue, or empty.
        is_low: Whether rounds continue although the scored version is far worse than those before it.
    """

    state: GuardState
    ruin: str = ""
    divergence: str = ""
    advice: str = ""
    restored: VersionRecord | None = None
    is_low: bool = False


class DivergenceGuard:
    """Checks every version for divergence, and chooses the version to restore.

    Args:
        config: The configuration.
        store: The database.
        versions: Creates the restored version, and holds the validation set.
    """

    def __init__(self, config: CoordinatorConfig, *, store: CoordinatorStore, versions: Versions) -> None:
        self._optimizer = {f"optimizer.{name}": value for name, value in _flatten(config.optimizer).items()}
        self._defaults = to_table(config.rounds)
        self._store = store
        self._versions = versions

    def save(self, state: GuardState) -> None:
        """Store the state in the surrounding transaction."""
        self._store.put_document(GUARD_STATE_DOCUMENT, codec.encode(state))

    def restart(self, record: VersionRecord) -> None:
        """Start over from a version that an operator published, in the surrounding transaction."""
        state = self._load()
        quality = self._validation_quality(record)
        history = QualityHistory() if quality is None else judge(QualityHistory(), quality).standing
        self.save(GuardState(standing=history, good=state.good, latest=state.good))

    async def judge(
        self, round_version: RoundVersion, *, number: int, config: RoundConfig, now: Milliseconds, run: RunProgress
    ) -> Judgment:
        """Judge the model after a round's step, before the version is stored.

        Args:
            round_version: The round's version.
            number: The number of the round.
            config: The configuration of the round.
            now: The current time, in unix milliseconds.
            run: The progress of the run before this round.
        """
        state = self._load()
        used_settings = self._risky_settings(config)
        base = self._versions.recent[0]
        quality = self._quality(round_version, base)
        if quality is None:
            return Judgment(state=replace(state, latest=used_settings))
        if state.step_limit is not None and not state.step_limit.applies_to(run):
            state = replace(state, step_limit=None)
        history = state.standing
        earlier_score = base.metrics.get(_watched_metric(self._versions.card(base)).of_holdout)
        if state.stops and self._has_new_data(state, quality, used_settings):
            _log.warning("round %d: the restored version scores as badly, so the data has changed", number)
            history = QualityHistory()
            state = replace(state, step_limit=None)
        elif not run.versions and quality.version == base.version and earlier_score:
            history = adjust_for_new_data(history, earlier_score, quality)
        verdict = judge(history, quality)
        is_low = verdict.is_low
        score = _ruin_score(round_version.record, quality, config.monitor)
        if score is not None and score.metric is not state.course.metric:
            state = replace(state, course=ScoreTrend(metric=score.metric))
        if config.stop_at_divergence and (ruin := _describe_ruin(state.course, score, quality.examples)):
            judgment = self._judge_ruin(state, ruin, verdict.divergence, config=config)
            if judgment is not None:
                return judgment
            if state.stops and not verdict.divergence:
                # Accept the lower score. Otherwise, a deliberate change that costs a few points would pause the rounds
                # again after every resume.
                _log.warning("round %d: %s. Rounds were resumed, so this is the new baseline.", number, ruin)
                state = replace(state, course=ScoreTrend(metric=state.course.metric))
            else:
                verdict = DivergenceVerdict(history, verdict.divergence or ruin)
        if verdict.divergence and not config.stop_at_divergence and math.isfinite(quality.loss or 0.0):
            _log.warning(
                "round %d: %s. Rounds continue, because stop_at_divergence is off.", number, verdict.divergence
            )
            if quality.accuracy is not None and is_guessing(quality.accuracy, quality.chance):
                # Do not make a guessing model the baseline: no score could fall below it, so a later run with
                # stop_at_divergence would never pause.
                return Judgment(state=replace(state, latest=used_settings))
            verdict = judge(QualityHistory(), quality)
        scored_base = quality.version == base.version
        if verdict.divergence:
            blamed_round, blamed_settings = (base.round, state.latest) if scored_base else (number, used_settings)
            if scored_base and config.allows_search and not _suspect_settings(state.good, blamed_settings):
                state = replace(state, step_limit=StepLimit.after_divergence(self._recent_steps(), run))
            restored = await asyncio.to_thread(self._restore_first, self._restorable_versions(verdict.standing), now)
            return self._divergence_judgment(
                state, verdict.divergence, restored, config, values=blamed_settings, round=blamed_round
            )
        if state.step_limit is not None and round_version.record.metrics["step"] > state.step_limit.rms:
            state = replace(state, step_limit=replace(state.step_limit, ends_at=0))
            return self._judge_long_step(state, config, used_settings=used_settings, round=number)
        if score is not None:
            state = replace(state, course=state.course.with_score(score.value))
        accepted = self._accept(state, verdict.standing, config)
        scored_settings = state.latest if scored_base else used_settings
        good_settings = state.good if verdict.standing.low else scored_settings
        return Judgment(state=replace(accepted, good=good_settings, latest=used_settings), is_low=is_low)

    def _judge_long_step(
        self, state: GuardState, config: RoundConfig, *, used_settings: dict[str, str], round: int
    ) -> Judgment:
        """Discard a version whose step exceeds the limit. Pause and lift the limit if no device is found."""
        if state.discarded + 1 < _DISCARDS_IN_A_ROW_TO_PAUSE:
            ruin = "its step is as long as those that led to the divergence"
            return Judgment(state=replace(state, discarded=state.discarded + 1), ruin=ruin)
        reason = (
            f"{_DISCARDS_IN_A_ROW_TO_PAUSE} steps in a row were too long, "
            "and the search found no device that causes them"
        )
        return self._divergence_judgment(
            replace(state, step_limit=None), reason, None, config, values=used_settings, round=round
        )

    def _judge_ruin(self, state: GuardState, ruin: str, divergence: str, *, config: RoundConfig) -> Judgment | None:
        """Discard a ruined version without a pause; return None if an operator must act instead."""
        is_proven = (
            state.configured == self._configured_settings(config) and state.proven >= _GOOD_VERSIONS_TO_TRUST_SETTINGS
        )
        # Without a search, the next rounds would have the same devices and diverge again.
        would_repeat = bool(divergence) and not config.allows_search
        if not is_proven or would_repeat or state.discarded + 1 >= _DISCARDS_IN_A_ROW_TO_PAUSE:
            return None
        return Judgment(state=replace(state, discarded=state.discarded + 1), ruin=ruin)

    def _accept(self, state: GuardState, history: QualityHistory, config: RoundConfig) -> GuardState:
        """Return the state after a good version, whose score ``history`` includes."""
        configured = self._configured_settings(config)
        return GuardState(
            standing=history,
            course=state.course,
            step_limit=state.step_limit,
            configured=configured,
            proven=state.proven + 1 if configured == state.configured else 1,
        )

    def judge_abort(self, record: RoundRecord, *, config: RoundConfig, now: Milliseconds) -> Judgment | None:
        """Judge a round that made no version; return None unless training diverged on most devices that answered.

        The cause is either the round's settings or its base version, which an aborted round does not score.
        """
        declined = record.report.get("declined", {})
        report = record.report
        diverged = declined.get(DeclineReason.DIVERGED.value, 0)
        answers = report.get("committed", 0) + sum(report.get("excluded", {}).values()) + sum(declined.values())
        if not config.stop_at_divergence or 2 * diverged <= answers:
            return None
        state = self._load()
        is_scored = any(score.version == self._versions.recent[0].version for score in state.standing.recent)
        restored = None if is_scored else self._restore_first(self._restorable_versions(state.standing), now)
        reason = f"training diverged on {diverged} of the {answers} devices that answered"
        return self._divergence_judgment(state, reason, restored, config, values=self._risky_settings(config), round=0)

    # --- Measurements -------------------------------------------------------------------------------------------------

    def _load(self) -> GuardState:
        return (
            self._store.decoded_document(GUARD_STATE_DOCUMENT, GuardState, description="divergence guard state")
            or GuardState()
        )

    def _recent_steps(self) -> list[float]:
        """Return the lengths of the recent steps, latest first, without a model's first step, which may be damped."""
        later = (record for record, base in pairwise(self._versions.recent) if base.origin is not Origin.PUBLISHED)
        return [record.metrics["step"] for record in later if "step" in record.metrics]

    def _has_new_data(self, state: GuardState, quality: Quality, used_settings: Settings) -> bool:
        """Return whether weights that are known to be good now score worse, which only the data can explain."""
        base = self._versions.recent[0]
        history = state.standing
        # The training loss also depends on the settings, so it indicates new data only if they are unchanged.
        is_training_loss = quality.on is MeasuredOn.TRAINING and loss_explosion(history, quality)
        other_settings = is_training_loss and (not state.good or changed_settings(state.good, used_settings))
        if quality.version != base.version or other_settings or not math.isfinite(quality.loss or 0.0):
            return False
        good_records = (
            self._store.version(score.version) for score in history.recent if score.accuracy >= history.good_accuracy
        )
        is_restored = any(record and record.sha256 == base.sha256 for record in good_records)
        return is_restored and judge(history, quality).is_low

    def _quality(self, round_version: RoundVersion, base: VersionRecord) -> Quality | None:
        if self._versions.evaluator is not None:
            return self._validation_quality(round_version.record)
        meta = round_version.meta
        card = self._versions.card(base)
        guessing_loss = _guessing_loss(card)
        is_pretrained = base.origin is Origin.PUBLISHED and not self._versions.has_random_weights(base)
        accuracy, examples = _held_out_accuracy(meta)
        if accuracy is not None and card.metric is Metric.ACCURACY:
            return Quality(
                version=base.version,
                on=MeasuredOn.HOLDOUT,
                accuracy=accuracy,
                examples=examples,
                devices=meta.count,
                chance=chance_of(card),
                guessing=guessing_loss,
                confirmed=Report.HOLDOUT not in meta.unconfirmed,
                is_pretrained=is_pretrained,
            )
        if meta.training_loss is None:
            return None
        return Quality(
            version=base.version,
            on=MeasuredOn.TRAINING,
            error=_comparable_error(card, meta.holdout_loss if card.objects else meta.holdout_score),
            loss=meta.training_loss,
            examples=meta.examples,
            chance=0.0,
            guessing=guessing_loss,
            is_pretrained=is_pretrained,
        )

    def _validation_quality(self, record: VersionRecord) -> Quality | None:
        card = self._versions.card(record)
        accuracy = record.metrics.get(Metric.ACCURACY)
        loss = record.metrics.get("loss")
        # A model that is judged by its loss may give up accuracy in one output for another.
        accuracy = None if card.metric is Metric.LOSS else accuracy
        if self._versions.evaluator is None or (accuracy is None and loss is None):
            return None
        return Quality(
            version=record.version,
            on=MeasuredOn.VALIDATION,
            accuracy=accuracy,
            error=_comparable_error(card, record.metrics.get(_watched_metric(card))),
            loss=loss,
            examples=self._versions.evaluator.examples,
            chance=self._versions.evaluator.chance,
            guessing=_guessing_loss(card),
        )

    def _risky_settings(self, config: RoundConfig) -> dict[str, str]:
        """Return the settings that can harm a model, by name."""
        base = self._versions.recent[0]
        training = config.training.for_round(
            self._store.history(base.version).rounds + 1, self._versions.card(base).optimizer
        )
        return self._configured_settings(replace(config, training=TrainingConfig())) | {
            f"training.{name}": value for name, value in _flatten(training).items()
        }

    def _configured_settings(self, config: RoundConfig) -> dict[str, str]:
        """Return the risky settings before a schedule is applied, so that they are equal in every round."""
        return {
            name: value for name, value in _flatten(config).items() if name not in _SCHEDULING_SETTINGS
        } | self._optimizer

    # --- Restoring ----------------------------------------------------------------------------------------------------

    def _restorable_versions(self, history: QualityHistory) -> list[VersionRecord]:
        """Return the versions that can be restored, best first; none if the latest one should stay."""
        records = []
        for number in history.restore_order:
            record = self._store.version(number)
            if record is not None and record.sha256 == self._versions.recent[0].sha256:
                break
            if record is not None and record.file is not None:
                records.append(record)
        return records

    def _restore_first(self, older: Sequence[VersionRecord], now: Milliseconds) -> VersionRecord | None:
        for source in older:
            try:
                return self._versions.of_version(source, now)
            except (ConfigError, RemoteProtocolError) as error:
                _log.warning("version %d cannot be restored: %s", source.version, error)
        return None

    # --- Messages for operators ---------------------------------------------------------------------------------------

    def _divergence_judgment(
        self,
        state: GuardState,
        reason: str,
        restored: VersionRecord | None,
        config: RoundConfig,
        *,
        values: dict[str, str],
        round: int,
    ) -> Judgment:
        outcome = f"Version {self._versions.recent[0].version} remains the latest"
        if restored is not None:
            outcome = f"Version {restored.source} is published again, as version {restored.version}"
        repetition = f" for the {_ordinal(state.stops + 1)} time in a row" if state.stops else ""
        names = _suspect_settings(state.good, values)
        overrides = overrides_of(to_table(config), self._defaults)
        if config.privacy is None and self._defaults.get("privacy"):
            overrides["privacy"] = "none"
        if _suspects_noise(state.good, values, has_step=round > 0):
            advice = (
                "Suspected cause: the DP noise. Use `fleetfed privacy plan` to find settings with less noise, then "
                "apply them with `fleetfed round start`"
            )
        elif names:
            advice = _blame_settings(names, state.good, values, overrides)
        elif state.step_limit is not None:
            advice = (
                "The last steps were unusually long. Check the learning rate. If a faulty device may be the cause, run "
                "`fleetfed round resume` to search for it. See docs/runbooks/poisoning.md"
            )
        else:
            advice = _blame_devices(self._outlier_norms(round), overrides)
        return Judgment(
            state=replace(
                state, latest=state.latest if restored is None else state.good, stops=state.stops + 1, discarded=0
            ),
            divergence=f"the model diverged{repetition}: {reason}",
            advice=f"{outcome}. {advice}",
            restored=restored,
        )

    def _outlier_norms(self, round: int) -> dict[str, float]:
        """Return the devices whose update norm in a round far exceeded the usual one, each with its factor."""
        factors: dict[str, float] = {}
        for exchange in self._store.exchanges(round):
            proposal = decode_stored_message(exchange.proposal, Proposal)[0]
            committed = {member.device for member in exchange.members}
            factors |= {
                name: factor
                for name, factor in proposal.longest.items()
                if name in committed and factor >= _SUSPECT_TO_USUAL_NORM_RATIO
            }
        return dict(sorted(factors.items(), key=lambda item: -item[1])[:_MAX_NAMED_SUSPECTS])


def _held_out_accuracy(meta: MetaSum) -> tuple[float | None, int]:
    """Return a classifier's held-out accuracy and its number of examples. A DP round has them only in noisy counts."""
    if meta.holdout_score is not None or meta.counts is None:
        return meta.holdout_score, meta.holdout_examples
    counted = measure(meta.counts)
    if counted.noise > _MAX_ACCURACY_NOISE:
        return None, 0
    # DP hides the number of examples. Assume the number whose sampling error equals the largest accepted noise.
    return counted.values.get(Metric.ACCURACY), round((0.5 / _MAX_ACCURACY_NOISE) ** 2)


def _ruin_score(record: VersionRecord, quality: Quality, monitor: Metric | None) -> Score | None:
    """Return the score that detects a ruined version: the monitor if it is a fraction, else the accuracy."""
    if quality.on is not MeasuredOn.VALIDATION:
        return None
    if monitor is not None and not monitor.lower_is_better and 0 <= record.metrics.get(monitor, -1.0) <= 1:
        return Score(monitor, record.metrics[monitor])
    return None if quality.accuracy is None else Score(Metric.ACCURACY, quality.accuracy)


def _describe_ruin(trend: ScoreTrend, score: Score | None, examples: int) -> str:
    """Return how a sum has ruined a version, or an empty string."""
    if score is None or not trend.is_ruined(score.value, examples):
        return ""
    return f"the {score.metric} on the validation set fell to {score.value:.3f}, and the best was {trend.best:.3f}"


def _watched_metric(card: ModelCard) -> Metric:
    """Return the metric that shows divergence. F1 does not, because it can be 0 while a model learns well."""
    return Metric.LOSS if card.objects else card.metric


def _comparable_error(card: ModelCard, score: float | None) -> float | None:
    """Return a model's score if it is an error or a loss that can be compared by a factor."""
    return score if _watched_metric(card).lower_is_better and score is not None and 0 < score < math.inf else None


def chance_of(card: ModelCard) -> float:
    """Return the accuracy of guessing if all classes are equally frequent; 0 for a model with another metric."""
    if card.metric is not Metric.ACCURACY:
        return 0.0
    return 1 / (card.classes if card.task is Task.CLASSIFICATION else 2)


def _guessing_loss(card: ModelCard) -> float:
    """Return the loss of a model that gives every class the same probability; 0 if that is not known."""
    chance = chance_of(card)
    return -math.log(chance) if chance else 0.0


def _start_command(overrides: Settings, changes: Settings) -> str:
    """Return the command that repeats a run with changes. It keeps the run's overrides, such as DP settings."""
    options = (f"--set {shlex.quote(f'{name}={value}')}" for name, value in {**overrides, **changes}.items())
    return f"fleetfed round start {' '.join(options)}"


def _suspects_noise(good_settings: Settings, values: Settings, *, has_step: bool) -> bool:
    """Return whether DP noise is the likeliest cause of divergence in a round with the settings ``values``."""
    if "privacy.mechanism" not in values:
        return False
    if good_settings and "privacy.mechanism" not in good_settings:
        return True
    return has_step and not _suspect_settings(good_settings, values)


def _suspect_settings(good_settings: Settings, values: Settings) -> list[str]:
    """Return the names of the settings whose change since the last good version may have harmed the model."""
    names = list(changed_settings(good_settings, values))
    if _LEARNING_RATE_SETTING in names and float(values[_LEARNING_RATE_SETTING]) < float(
        good_settings[_LEARNING_RATE_SETTING]
    ):
        # Schedules lower the rate, which harms no model.
        names.remove(_LEARNING_RATE_SETTING)
    return names


def _blame_settings(names: Sequence[str], before: Settings, after: Settings, overrides: Settings) -> str:
    suspects = ", ".join(f"{name} = {after[name]} (before: {before[name]})" for name in names[:_MAX_NAMED_SUSPECTS])
    optimizer_names = [name for name in names if name.startswith("optimizer.")]
    if optimizer_names:
        return (
            f"Suspected cause: {suspects}. Correct coordinator.toml, restart the coordinator, then run "
            "`fleetfed round resume`"
        )
    # When reverting the mode or mechanism, drop the overrides that exist only in the new one, or they would be
    # rejected.
    switched = tuple(name.partition(".")[0] for name in names if name in ("aggregation.mode", "privacy.mechanism"))
    kept_overrides = {
        name: value for name, value in overrides.items() if name in before or not name.startswith(switched)
    }
    revert_command = _start_command(kept_overrides, {name: before[name] for name in names})
    return (
        f"Suspected cause: {suspects}. Continue with `{revert_command}`, "
        "or retry the same settings with `fleetfed round resume`"
    )


def _blame_devices(norm_factors: Mapping[str, float], overrides: Settings) -> str:
    if norm_factors:
        suspects = ", ".join(
            f"{name} (the norm of its update was {factor:.0f} times the usual)" for name, factor in norm_factors.items()
        )
        first = next(iter(norm_factors))
        return (
            f"Suspected cause: {suspects}. To continue without it, run `fleetfed fleet quarantine {first}`, then "
            "`fleetfed round resume`"
        )
    unchecked = _start_command(overrides, {"stop_at_divergence": "false"})
    return (
        "No setting was changed and no single device stands out. Check the learning rate and any new data. "
        f"Run `fleetfed round resume` to continue, or `{unchecked}` to disable this check"
    )


def _flatten(value: object) -> dict[str, str]:
    """Return settings as strings by name. Nested settings have dotted names."""

    def walk(prefix: str, table: Mapping[str, Any]) -> dict[str, str]:
        flat: dict[str, str] = {}
        for name, entry in table.items():
            flat |= walk(f"{prefix}{name}.", entry) if isinstance(entry, dict) else {f"{prefix}{name}": str(entry)}
        return flat

    table = codec.unpack(codec.encode(value), limit=limits.MAX_PLAN_BYTES)
    assert isinstance(table, dict)
    return walk("", table)


def _ordinal(number: int) -> str:
    return {1: "first", 2: "second", 3: "third"}.get(number, f"{number}th")
