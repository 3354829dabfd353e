"""The tasks that a device gives its trainer. Each is a `Work` that can be sent to the training process."""

from __future__ import annotations

import math
import time
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from fleetfed.device.config import PersonalConfig
from fleetfed.device.training import anomaly
from fleetfed.device.training.analytics import compare_versions, count_holdout, profile_data
from fleetfed.device.training.data import TrainingData
from fleetfed.device.training.personal import Tuned, tune
from fleetfed.device.training.tflite import TfliteTrainer
from fleetfed.device.training.trainer import (
    EvaluatingTrainer,
    ExampleSource,
    InterruptedCheckError,
    MeasuringTrainer,
    Scores,
    Signals,
    Trained,
    Trainer,
    TrainingDeclinedError,
    TrainingTask,
)
from fleetfed.shared.aggregate.scheme import NO_TENSORS
from fleetfed.shared.aggregate.statistics import decode_statistics, encode_statistics
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.interpreter import Model
from fleetfed.shared.model.probe import probe
from fleetfed.shared.system import memory
from fleetfed.shared.wire.analytics import StatisticsQuery
from fleetfed.shared.wire.messages import DeclineReason, Plan, Training

_FOR_COMPARING = 0.25
"""Part of the training time after which a device gives up comparing two versions."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Train:
    """Train for a plan, or evaluate its model; and answer its analytics query.

    Attributes:
        plan: the plan.
        training, card, model, rng, until, counted: as in `TrainingTask`.
        compared: files of the two versions that the plan's analytics query compares; empty unless the device has both.
        slack: seconds by which ``until`` may be postponed without missing the round's deadline.
    """

    plan: Plan
    training: Training
    card: ModelCard
    model: Path
    rng: np.random.Generator
    until: float
    compared: tuple[Path, ...]
    counted: tuple[int, ...] = ()
    slack: float = 0.0

    def __call__(self, trainer: Trainer, signals: Signals) -> Trained:
        """Return the result, or raise as `Trainer.train`."""
        plan = self.plan
        task = TrainingTask(
            training=self.training,
            eligibility=plan.eligibility,
            card=self.card,
            model=self.model,
            rng=self.rng,
            cancelled=signals.cancelled,
            since=plan.since,
            round=plan.round,
            counted=self.counted,
            until=self.until,
            time_is_up=lambda needed: signals.finish() or time.monotonic() + needed >= self.until,
        )
        comparison = None
        if self.compared:
            # This comes before the training, which takes all the time that is left.
            reserved = 0.0 if plan.evaluation else (1 - _FOR_COMPARING) * plan.training.seconds
            comparison = compare_versions(
                trainer, self.card, self.compared, lambda: task.cancelled() or task.time_is_up(reserved)
            )
        trained = evaluate_model(trainer, task) if plan.evaluation else trainer.train(task)
        if plan.counts is not None:
            trained = replace(trained, counts=count_holdout(trainer, task, plan.counts))
        # A device without held-out examples has compared the versions on examples that they were trained on.
        if comparison is not None and trained.holdout_examples:
            trained = replace(trained, comparison=comparison)
        if plan.analytics is not None and plan.analytics.features:
            trained = replace(trained, profile=profile_data(trainer, self.card, plan.analytics))
        return trained


def evaluate_model(trainer: Trainer, task: TrainingTask) -> Trained:
    """Measure the plan's model; return that as a training without steps, with a zero for each tensor as its delta."""
    if not isinstance(trainer, EvaluatingTrainer):
        detail = f"{type(trainer).__name__} has no evaluate() method. See docs/how-to/trainers.md"
        raise TrainingDeclinedError(DeclineReason.TRAINING_FAILED, detail)
    measured = trainer.evaluate(task)
    if not math.isfinite(measured.loss + measured.score):
        raise TrainingDeclinedError(DeclineReason.DIVERGED, "the holdout loss is not finite")
    return Trained(
        delta=np.zeros(len(task.card.tensors), dtype=np.float32),
        examples=0,
        seen=0,
        steps=0,
        training_loss=0.0,
        holdout_examples=measured.examples,
        holdout_score=measured.score,
        holdout_loss=measured.loss,
    )


@dataclass(frozen=True, slots=True)
class CheckData:
    """Check that the data can be trained on, by the model with this card or, before there is one, by any."""

    card: ModelCard | None

    def __call__(self, trainer: Trainer, signals: Signals) -> None:
        """Raise as `Trainer.prepare`."""
        if self.card is not None:
            trainer.prepare(self.card)
        elif type(trainer) is TfliteTrainer:
            # Statistics rounds count missing values, so these must not keep the device from taking part.
            trainer.data.read(None, allow_missing=True)


@dataclass(frozen=True, slots=True)
class Describe:
    """Compute the device's part of the fleet's statistics."""

    query: StatisticsQuery

    def __call__(self, trainer: Trainer, signals: Signals) -> Trained:
        """Return the statistics as a training without steps, or raise as `Trainer.train`."""
        data = getattr(trainer, "data", None)
        if not isinstance(data, TrainingData):
            detail = (
                f"{type(trainer).__name__} has no attribute `data` of type TrainingData. See docs/how-to/trainers.md"
            )
            raise TrainingDeclinedError(DeclineReason.TRAINING_FAILED, detail)
        words = encode_statistics(self.query, data.read(None, allow_missing=True)[0])
        # Zeros for a feature would count toward the cohort, and expose the devices that have it.
        if not words or (self.query.features and not decode_statistics(self.query, words, count=1).count.all()):
            detail = f"the statistics need {self.query.features} features, each with a value that is not missing"
            raise TrainingDeclinedError(DeclineReason.CANNOT_ANSWER, detail)
        delta = np.zeros(sum(NO_TENSORS), dtype=np.float32)
        return Trained(delta=delta, examples=0, seen=0, steps=0, training_loss=0.0, statistics=words)


@dataclass(frozen=True, slots=True)
class Probe:
    """Run every signature of the model with this card and file on random numbers."""

    card: ModelCard
    model: Path

    def __call__(self, trainer: Trainer, signals: Signals) -> None:
        """Raise as `probe`."""
        probe(self.model, self.card)


@dataclass(frozen=True, slots=True)
class Measure:
    """Measure a version before applications use it.

    Attributes:
        card, model: card and file of the version.
        read_data: False makes the built-in trainer run the model on random numbers, without the device's data.
    """

    card: ModelCard
    model: Path
    read_data: bool

    def __call__(self, trainer: Trainer, signals: Signals) -> Scores:
        """Return and raise as `MeasuringTrainer.measure`; the scores are empty for another trainer."""
        try:
            if isinstance(trainer, TfliteTrainer) and not self.read_data:
                return trainer.measure_without_data(self.card, self.model)
            if isinstance(trainer, MeasuringTrainer):
                return np.asarray(trainer.measure(self.card, self.model, signals.cancelled), dtype=np.float64)
            return np.empty(0)
        finally:
            memory.trim(self.card.parameters)


@dataclass(frozen=True, slots=True)
class Reconstruct:
    """Run the autoencoder with this card and file on the latest held-out examples, for its anomaly threshold."""

    card: ModelCard
    model: Path | bytes

    def __call__(self, trainer: Trainer, signals: Signals) -> Scores | None:
        """Return each example's reconstruction error; None if the model learns these examples' targets instead."""
        examples = trainer.examples(self.card) if isinstance(trainer, ExampleSource) else None
        if examples is None:
            return np.empty(0)
        holdout, errors = examples[1], []
        if holdout.all_targets.size:
            return None
        try:
            with Model(self.model, self.card, module=_module_of(trainer)) as model:
                for index in np.arange(len(holdout))[-anomaly.MOST_EXAMPLES :]:
                    if signals.cancelled():
                        raise InterruptedCheckError
                    x = holdout.batch(index[None])[0]
                    errors.append(anomaly.reconstruction_errors(x, model.infer(x, chunk=1))[0])
        finally:
            memory.trim(self.card.parameters)
        return np.array(errors)


@dataclass(frozen=True, slots=True)
class Tune:
    """Tune the personal layers of the model with this card and file."""

    card: ModelCard
    model: Path
    config: PersonalConfig

    def __call__(self, trainer: Trainer, signals: Signals) -> Tuned | None:
        """Return and raise as `tune`; None if the trainer has no examples for the model."""
        examples = trainer.examples(self.card) if isinstance(trainer, ExampleSource) else None
        try:
            return examples and tune(
                self.model, self.card, examples, self.config, signals.cancelled, _module_of(trainer)
            )
        finally:
            memory.trim(self.card.parameters)


def _module_of(trainer: Trainer) -> Any:
    return trainer.module if isinstance(trainer, TfliteTrainer) else None
