"""Build the plan of a round from its configuration and the model version that it starts from. Pure."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final, Protocol

from fleetfed.cloud_coordinator.coordinator.config import RoundConfig
from fleetfed.cloud_coordinator.coordinator.drift import profile_analytics
from fleetfed.cloud_coordinator.coordinator.storage.tables import History
from fleetfed.cloud_coordinator.coordinator.training.clips import ClipState
from fleetfed.cloud_coordinator.coordinator.training.metrics import RunMetrics
from fleetfed.cloud_coordinator.coordinator.training.sketch import choose_slots
from fleetfed.shared.aggregate.analytics import COMPARISON_WORDS
from fleetfed.shared.aggregate.lanes import choose_lane_bits
from fleetfed.shared.aggregate.meta import meta_words
from fleetfed.shared.aggregate.scheme import NO_TENSORS
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import INFERENCE, ModelCard
from fleetfed.shared.model.class_weights import class_weights
from fleetfed.shared.wire.analytics import AnalyticsQuery, StatisticsQuery
from fleetfed.shared.wire.messages import (
    TRAINING_MARGIN,
    Eligibility,
    Mode,
    Plan,
    Quantization,
    Quorum,
    Robust,
    Training,
    Weighting,
)

_SHORTEST_TRAINING: Final = 10.0
"""Seconds that devices have for training at least: cutting work in shorter rounds would save little."""
_NARROWEST_LANE: Final = 8
"""Leaves a small fleet room for devices that connect after the round has opened."""
_STATISTICS_BITS: Final = 12
"""Fewest bits of an update with moving statistics in it."""


def evaluation_time(config: RoundConfig) -> float:
    """Return the seconds that a quorum waits for stragglers in an evaluation round, so that their data count too."""
    return config.training.seconds or min(_SHORTEST_TRAINING, config.deadline / TRAINING_MARGIN)


class PlanBase(Protocol):
    """The part of a `VersionRecord` that a plan needs."""

    @property
    def version(self) -> int:
        """The number of the version."""

    @property
    def sha256(self) -> bytes:
        """The hash of its file."""

    @property
    def clips(self) -> ClipState:
        """The clips of the next plan."""


def make_plan(
    config: RoundConfig,
    *,
    base: PlanBase,
    card: ModelCard,
    history: History,
    devices: int = 0,
    last_sum: int = 0,
    seconds: float = 0.0,
    analytics: AnalyticsQuery | None = None,
    evaluation: bool = False,
    **frame: Any,
) -> Plan:
    """Return the plan of a round; the modes of rounds that are not plain add their part to it.

    Args:
        config: The configuration of rounds.
        base: The version that devices start from; it carries the clips.
        card: The card of the model.
        history: The training history of the version.
        devices: The number of devices that are ready or asleep, or 0 if unknown.
        last_sum: The number of updates in the largest sum of the previous round.
        seconds: The devices' time budget for training, or 0 to use the configured one.
        analytics, evaluation: As in `Plan`.
        frame: The round's ``number``, the time ``now`` in unix milliseconds, and ``tiers``, ``nonce``, ``policy`` and
            ``quarantine`` as in `Plan`.

    Raises:
        ConfigError: An update cannot be as small as the settings ask for, the model cannot be trained like this, or it
            lacks a metric or can never reach the target.
        ValueError: No lane is wide enough for the sum of this many contributions at this bit width.
    """
    if card.signatures == INFERENCE:
        raise ConfigError(
            f"the model file for {card.name} supports only inference. To train, publish the original model."
        )
    training = config.training.for_round(history.rounds + 1, card.optimizer)
    if training.clip_norm and card.signatures and not card.clips:
        raise ConfigError(
            f"training.clip_norm: model {card.name} was built without gradient clipping. Rebuild the model with "
            "`fleetfed model build --clip`, or set training.clip_norm = 0."
        )
    class_weights(config.training.class_weight, card)
    if (counts := RunMetrics(config, card).query()) is not None:
        analytics = replace(analytics or AnalyticsQuery(), counts=counts)
    live = config.training.live_statistics and history.rounds < config.statistics_rounds
    quantization = _quantization(config, base, card, live=live)
    sketch: tuple[int, ...] = ()
    # A DP round gets its sketch together with its lanes, in `PrivacyBudget.make_private`.
    if (budget := config.update_budget(card.parameters)) and not evaluation and config.privacy is None:
        lane_bits = choose_lane_bits(quantization.bits, _largest_sum(config, devices, last_sum), guard_bits=0)
        quantization = replace(quantization, lane_bits=max(lane_bits, _NARROWEST_LANE))
        # A round reserves the words of queries that it does not ask, so that a query never changes the model.
        words = meta_words(len(card.tensors), profile_analytics(card) if config.drift else None) + COMPARISON_WORDS
        sketch = choose_slots(card, budget=budget, lane_bits=quantization.lane_bits, meta_words=words, live=live)
    return Plan(
        model_version=base.version,
        model_sha256=base.sha256,
        since=history.since,
        dimension=card.parameters,
        metric=card.metric,
        quantization=quantization,
        training=replace(training, live_statistics=live, seconds=seconds or config.training.seconds),
        training_for=config.training_for,
        sketch=sketch,
        robust=config.robust,
        analytics=analytics,
        evaluation=evaluation,
        **_frame(config, devices=devices, **frame),
    )


def statistics_plan(config: RoundConfig, query: StatisticsQuery, **frame: Any) -> Plan:
    """Return the plan of a statistics round; `make_plan` describes the arguments.

    Raises:
        ConfigError: The rounds use differential privacy.
    """
    if config.privacy is not None:
        raise ConfigError("the privacy budget for DP rounds does not cover statistics")
    return Plan(
        model_version=0,
        model_sha256=bytes(32),
        dimension=sum(NO_TENSORS),
        quantization=Quantization(bits=2, lane_bits=32, clips=(1.0,), weight_cap=1),
        training=Training(seconds=evaluation_time(config)),
        evaluation=True,
        statistics=query,
        **_frame(config, **frame),
    )


def _frame(
    config: RoundConfig,
    *,
    number: int,
    tiers: int,
    now: int,
    nonce: bytes,
    devices: int,
    policy: int = 0,
    quarantine: bytes = b"",
) -> dict[str, Any]:
    """Return the fields of a plan that do not depend on the model: who takes part, and when."""
    selected = config.fraction * devices
    return {
        "round": number,
        "eligibility": Eligibility(
            fraction=config.fraction,
            labels=config.labels,
            minimum_examples=config.minimum_examples,
            quarantine=quarantine,
        ),
        "quorum": Quorum(
            fraction=config.quorum_fraction,
            overdue=config.quorum_overdue if config.quorum_fraction < 1 else 1.0,
            minimum=config.quorum_minimum,
            share=min(1.0, config.quorum_minimum / selected) if selected and config.quorum_minimum > 1 else 0.0,
            cohort_cap=config.cohort_cap,
        ),
        "weighting": config.weighting,
        "tiers": tiers,
        "opened": now,
        "deadline": now + round(config.deadline * 1000),
        "expires": now + round(config.expires * 1000),
        "nonce": nonce,
        "policy": policy,
    }


def default_training_time(config: RoundConfig, times: Sequence[int]) -> float:
    """Return the seconds for training after a round whose updates took these ``times``, in milliseconds."""
    usual = statistics.median(times) / 1000
    wanted = max(round(config.time_budget_factor * usual, 1), _SHORTEST_TRAINING)
    return min(wanted, config.deadline / TRAINING_MARGIN)


def _largest_sum(config: RoundConfig, devices: int, last_sum: int) -> int:
    """Return the most updates that one sum is likely to have; `make_plan` describes the arguments.

    It ignores how the devices are divided into sites, so that the division does not change the model.
    """
    selected = config.fraction * devices
    likely = math.ceil(selected + 3 * math.sqrt(selected * (1 - config.fraction)))
    return min(max(likely, last_sum, config.minimum_cohort), config.cohort_cap) if devices else config.cohort_cap


def _quantization(config: RoundConfig, base: PlanBase, card: ModelCard, *, live: bool) -> Quantization:
    # Variances of one layer differ by a factor of a hundred, and the small ones matter as much as the large ones.
    bits = max(base.clips.bits, _STATISTICS_BITS) if live and card.statistics else base.clips.bits
    return Quantization(
        bits=bits,
        lane_bits=choose_lane_bits(bits, config.cohort_cap),
        clips=base.clips.clips,
        weight_cap=1 if config.weighting is Weighting.UNIFORM else config.weight_cap,
        statistics=card.statistics,
        usual_work=base.clips.work,
        compared=config.mode is Mode.PLAIN or config.robust is not Robust.NONE,
    )
