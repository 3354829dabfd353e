"""Measure the model of an evaluation round."""

from __future__ import annotations

import math
from dataclasses import dataclass

from fleetfed.device.training.checked_examples import checked_examples
from fleetfed.device.training.trainer import (
    Evaluated,
    EvaluatingTrainer,
    NoEvaluateMethodError,
    Signals,
    Trainer,
    TrainingDeclinedError,
    TrainingTask,
)
from fleetfed.device.training.work import ModelWork
from fleetfed.shared.aggregate.meta import Contribution
from fleetfed.shared.wire.messages import DeclineReason, Training


@dataclass(frozen=True, slots=True, kw_only=True)
class Evaluate(ModelWork):
    """Measure the plan's model, and answer its analytics query."""

    def __call__(self, trainer: Trainer, signals: Signals) -> Contribution:
        """Return the measurements, or raise as `Trainer.train`."""
        task = self.task(Training(), signals)
        with checked_examples(trainer, self.card, self.judge, signals.cancelled), self.same_examples(trainer):
            scores = evaluate_model(trainer, task)
            contribution = Contribution(
                holdout_examples=scores.examples, holdout_score=scores.score, holdout_loss=scores.loss
            )
            return self.with_analytics(contribution, trainer, task, scores)


def evaluate_model(trainer: Trainer, task: TrainingTask) -> Evaluated:
    """Measure the plan's model on the held-out examples, or raise as `Trainer.train`."""
    if not isinstance(trainer, EvaluatingTrainer):
        detail = f"{type(trainer).__name__} has no evaluate() method. See docs/how-to/trainers.md"
        raise NoEvaluateMethodError(DeclineReason.TRAINING_FAILED, detail)
    scores = trainer.evaluate(task)
    if not math.isfinite(scores.loss + scores.score):
        raise TrainingDeclinedError(DeclineReason.DIVERGED, "the holdout loss is not finite")
    return scores
