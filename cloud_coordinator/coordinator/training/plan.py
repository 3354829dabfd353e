"""Build the plan of a round from its configuration and the model version that it starts from. Pure."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Final, Protocol

from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.cloud_coordinator.coordinator.storage.tables import ClipState, History
from fleetfed.cloud_coordinator.coordinator.training.drift import profile_analytics
from fleetfed.cloud_coordinator.coordinator.training.metrics import RunMetrics
from fleetfed.cloud_coordinator.coordinator.training.pace import choose_training
from fleetfed.cloud_coordinator.coordinator.training.sketch import choose_slots, enlarge
from fleetfed.shared.aggregate.baseline import has_baseline
from fleetfed.shared.aggregate.counts import count_words
from fleetfed.shared.aggregate.lanes import choose_lane_bits
from fleetfed.shared.aggregate.meta import (
    BASELINE_UINT64_COUNT,
    COMPARISON_UINT64_COUNT,
    ORIGINAL_UINT64_COUNT,
    meta_words,
)
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import INFERENCE_SIGNATURES, ModelCard
from fleetfed.shared.training.class_weights import class_weights
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.analytics import AnalyticsQuery
from fleetfed.shared.wire.messages import (
    STRAGGLER_WAIT_TO_TRAIN_TIME_RATIO,
    Eligibility,
    EvaluatePurpose,
    Optimizer,
    Plan,
    Purpose,
    Quantization,
    Quorum,
    Robust,
    Training,
    TrainPurpose,
)
from fleetfed.shared.wire.metric import COUNTED_METRICS
from fleetfed.shared.wire.selection import SPARE_DEVICES

_MIN_TRAINING_SECONDS: Final = 10.0
"""The lower bound of the automatic training time. Cutting shorter training off would save little."""
_MIN_ANSWERED_FRACTION_WHEN_OVERDUE: Final = 0.5
"""After twice the training time, this fraction of the expected devices is enough."""
_MIN_LANE_BITS: Final = 8
"""Leaves a small fleet room for devices that connect after the round has opened."""
_MIN_VALUE_BITS_WITH_MOVING_STATS: Final = 12
"""The lowest bit width of an update that includes moving statistics."""
_MAX_SKETCH_BYTES: Final = limits.MAX_UPDATE_BYTES - limits.MIB
"""Leaves room in an update for the header and the answers to queries."""
_STEPS_PER_EPOCH_FOR_FIRST_CLIP: Final = 1000
"""The first clip allows this many steps per epoch. An adaptive optimizer moves a weight by about the learning rate in
each step."""


def _straggler_wait_seconds(config: RoundConfig) -> float:
    """Return the seconds that a quorum waits for stragglers in a round without training, so their data count too."""
    return config.training.seconds or min(_MIN_TRAINING_SECONDS, config.deadline / STRAGGLER_WAIT_TO_TRAIN_TIME_RATIO)


class PlanBase(Protocol):
    """The part of a `VersionRecord` that a plan needs."""

    @property
    def version(self) -> int:
        """The number of the version."""

    @property
    def sha256(self) -> bytes:
        """The hash of the model file."""

    @property
    def clips(self) -> ClipState:
        """The clips of the next plan."""


def training_purpose(
    config: RoundConfig,
    *,
    base: PlanBase,
    card: ModelCard,
    history: History,
    devices: int = 0,
    last_sum: int = 0,
    seconds: float = 0.0,
    analytics: AnalyticsQuery | None = None,
) -> TrainPurpose:
    """Return what devices do in a training round.

    Args:
        config: The configuration of rounds.
        base: The version that devices start from; it carries the clips.
        card: The card of the model.
        history: The training history of the version.
        devices: The number of devices that can answer, or 0 if unknown.
        last_sum: The number of updates in the largest sum of the previous round.
        seconds: The devices' time budget for training, or 0 to use the configured one.
        analytics: What else devices measure. The counts for the configured metrics and a baseline are added.

    Raises:
        ConfigError: An update cannot be as small as the settings require, or the model cannot be trained with them,
            lacks a metric or can never reach the target.
        ValueError: No lane is wide enough for the sum of this many contributions at this bit width.
    """
    _check_signatures(card)
    training = choose_training(config, card, rounds=history.rounds, loss=base.clips.loss)
    if training.clip_norm and card.signatures and not card.clips:
        raise ConfigError(
            f"training.clip_norm: model {card.name} was built without gradient clipping. Rebuild the model with "
            "`fleetfed model build --gradient-clipping`, or set training.clip_norm = 0."
        )
    class_weights(config.training.class_weight, card)
    analytics = _with_metrics(analytics, config, card)
    live = training.live_statistics
    quantization = _quantization(config, base, card, training, live=live)
    sketch: tuple[int, ...] = ()
    if budget := config.narrow_lane_budget(card.parameters):
        lane_bits = choose_lane_bits(quantization.bits, _largest_sum(config, devices, last_sum), guard_bits=0)
        quantization = replace(quantization, lane_bits=max(lane_bits, _MIN_LANE_BITS))
        # Reserve words even for queries that this round omits. Otherwise, a query would shrink the sketch, and so
        # change the model.
        words = (
            meta_words(len(card.tensors), profile_analytics(card) if config.drift else None) + COMPARISON_UINT64_COUNT
        )
        if has_baseline(card):
            words += BASELINE_UINT64_COUNT
        slots = partial(choose_slots, card, lane_bits=quantization.lane_bits, meta_words=words, live=live)
        if config.aggregation.sizes_sketch and card.local_base:
            # Start with the largest sketch. Fine-tuning is short, so noise would undo much of an adapter's progress
            # before the sketch could grow.
            sketch = slots(budget=_MAX_SKETCH_BYTES)
        elif config.aggregation.sizes_sketch:
            sketch = tuple(
                map(min, enlarge(slots(budget=budget), card, base.clips.undone), slots(budget=_MAX_SKETCH_BYTES))
            )
        else:
            counts = count_words(analytics.counts) if analytics else 0
            if config.monitor in COUNTED_METRICS:
                # A comparison counts the predictions of the release too, and of an imported model's original.
                counts *= 2 + card.runs_written_back
            words += ORIGINAL_UINT64_COUNT * card.runs_written_back
            sketch = slots(budget=budget, meta_words=words + counts, strict=True)
    return TrainPurpose(
        model_version=base.version,
        model_sha256=base.sha256,
        since=history.since,
        dimension=card.parameters,
        metric=card.metric,
        quantization=quantization,
        training=replace(training, seconds=seconds or config.training.seconds),
        training_for=config.training_for,
        sketch=sketch,
        robust=config.aggregation.robust,
        analytics=analytics,
    )


def evaluation_purpose(
    config: RoundConfig, *, base: PlanBase, card: ModelCard, history: History, analytics: AnalyticsQuery | None
) -> EvaluatePurpose:
    """Return what devices do in an evaluation round. The arguments are those of `training_purpose`.

    Raises:
        ConfigError: The model cannot be evaluated, or lacks a metric.
    """
    _check_signatures(card)
    return EvaluatePurpose(
        model_version=base.version,
        model_sha256=base.sha256,
        since=history.since,
        metric=card.metric,
        analytics=_with_metrics(analytics, config, card),
    )


def _check_signatures(card: ModelCard) -> None:
    if card.signatures == INFERENCE_SIGNATURES:
        raise ConfigError(
            f"the model file for {card.name} supports only inference. To train, publish the original model."
        )


def _with_metrics(analytics: AnalyticsQuery | None, config: RoundConfig, card: ModelCard) -> AnalyticsQuery | None:
    counts = RunMetrics(config, card).query()
    if has_baseline(card) and config.reports_own_metric:
        analytics = replace(analytics or AnalyticsQuery(), baseline=True)
    return analytics if counts is None else replace(analytics or AnalyticsQuery(), counts=counts)


def make_plan(
    config: RoundConfig,
    purpose: Purpose,
    *,
    number: int,
    tiers: int,
    now: Milliseconds,
    nonce: bytes,
    devices: int = 0,
    policy: int = 0,
    quarantine: bytes = b"",
) -> Plan:
    """Return a plain plan: who takes part in a round with this purpose, and when. `modes` adds masks and noise.

    Args:
        config: The configuration of the round.
        number: The number of the round.
        now: The current time, in unix milliseconds.
        devices: The number of devices that can answer, or 0 if unknown.
        purpose, tiers, nonce, policy: As in `Plan`.
        quarantine: As in `Eligibility`.
    """
    selected = config.selection.fraction * devices
    return Plan(
        round=number,
        eligibility=Eligibility(
            fraction=config.selection.fraction,
            labels=config.selection.labels,
            minimum_examples=config.selection.minimum_examples,
            quarantine=quarantine,
        ),
        quorum=Quorum(
            fraction=config.quorum_fraction,
            overdue=_MIN_ANSWERED_FRACTION_WHEN_OVERDUE if config.quorum_fraction < 1 else 1.0,
            minimum=config.quorum_minimum,
            share=min(1.0, config.quorum_minimum / selected) if selected and config.quorum_minimum > 1 else 0.0,
            cohort_cap=config.selection.cohort_cap,
        ),
        purpose=purpose,
        wait=0.0 if isinstance(purpose, TrainPurpose) else _straggler_wait_seconds(config),
        tiers=tiers,
        opened=now,
        deadline=now + round(config.deadline * 1000),
        expires=now + round(config.lifetime * 1000),
        nonce=nonce,
        policy=policy,
    )


def default_training_time(config: RoundConfig, times_ms: Sequence[int]) -> float:
    """Return the training time in seconds after a round whose updates took ``times_ms``."""
    median_seconds = statistics.median(times_ms) / 1000
    budget_seconds = max(round(config.time_budget_factor * median_seconds, 1), _MIN_TRAINING_SECONDS)
    return min(budget_seconds, config.deadline / STRAGGLER_WAIT_TO_TRAIN_TIME_RATIO)


def _largest_sum(config: RoundConfig, devices: int, last_sum: int) -> int:
    """Return the likely maximum of updates in one sum. `training_purpose` describes the arguments.

    It ignores how the devices are divided into sites, so that the division does not change the model.
    """
    selected = config.selection.fraction * devices
    likely = math.ceil(selected + 3 * math.sqrt(selected * (1 - config.selection.fraction)))
    cap = config.selection.cohort_cap
    cohort = config.aggregation.minimum_cohort
    return min(max(likely, last_sum, cohort, min(cohort + SPARE_DEVICES, devices)), cap) if devices else cap


def _quantization(
    config: RoundConfig, base: PlanBase, card: ModelCard, training: Training, *, live: bool
) -> Quantization:
    # Moving statistics need more bits: a layer's variances differ a hundredfold, and the small ones matter equally.
    bits = max(base.clips.bits, _MIN_VALUE_BITS_WITH_MOVING_STATS) if live and card.statistics else base.clips.bits
    clips = base.clips.clips
    if not base.clips.measured and training.optimizer is not Optimizer.SGD and training.learning_rate:
        reach = _STEPS_PER_EPOCH_FOR_FIRST_CLIP * training.highest_rate * training.epochs
        clips = tuple(clip if i in card.statistics else min(clip, reach) for i, clip in enumerate(clips))
    compares_updates = config.aggregation.gateways_read_updates or config.aggregation.robust is not Robust.NONE
    return Quantization(
        bits=bits,
        lane_bits=choose_lane_bits(bits, config.selection.cohort_cap),
        clips=clips,
        weight_cap=config.aggregation.weight_cap,
        statistics=card.statistics,
        usual_work=base.clips.work if compares_updates else 0.0,
    )
