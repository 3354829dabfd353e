"""Decline a plan to which the device would contribute nothing.

A gateway cannot see what a masked update holds, so it counts an update of zeros toward the cohort. The sum of one real
update and four all-zero updates would reveal the real update.
"""

from __future__ import annotations

from typing import Final

from fleetfed.device.training.trainer import Trained, TrainingDeclinedError
from fleetfed.shared.aggregate.meta import Contribution
from fleetfed.shared.wire.messages import DeclineReason, Plan

_MIN_COMPLETED_STEPS: Final = 10
_MIN_COMPLETED_STEP_FRACTION: Final = 0.01
"""Partial work counts if it has `_MIN_COMPLETED_STEPS` batches, or this fraction of the planned ones."""


class EmptyUpdateError(TrainingDeclinedError):
    """Raised if the update would be zeros. Whether that happens depends on the device's examples."""


def check_contribution(trained: Trained, plan: Plan) -> None:
    """Check that a training has a value for everything that the plan sums.

    Raises:
        TrainingDeclinedError: `CANNOT_ANSWER`. It is an `EmptyUpdateError` if no weight changed.
    """
    _check_analytics(trained, plan)
    if trained.steps < min(_MIN_COMPLETED_STEPS, _MIN_COMPLETED_STEP_FRACTION * trained.planned):
        problem = f"the time ran out after {trained.steps} of {trained.planned} batches. Raise training.seconds"
        raise TrainingDeclinedError(DeclineReason.CANNOT_ANSWER, problem)
    if not trained.delta.any():
        problem = "the training changed no weight. Check the learning rate and the sample weights"
        raise EmptyUpdateError(DeclineReason.CANNOT_ANSWER, problem)


def check_evaluation(contribution: Contribution, plan: Plan) -> None:
    """Check that an evaluation has a value for everything that the plan sums. Raises like `check_contribution`."""
    if not contribution.holdout_examples:
        problem = "an evaluation needs held-out examples. Set data.holdout"
        raise TrainingDeclinedError(DeclineReason.CANNOT_ANSWER, problem)
    _check_analytics(contribution, plan)


def _check_analytics(result: Trained | Contribution, plan: Plan) -> None:
    if plan.counts is not None and not result.counts:
        problem = "the plan's metrics need held-out examples (data.holdout), and a trainer with predict_holdout()"
    elif plan.analytics is not None and plan.analytics.features and not result.profile:
        problem = "drift detection needs a trainer whose examples() fit the plan's data profile"
    else:
        return
    raise TrainingDeclinedError(DeclineReason.CANNOT_ANSWER, problem)
