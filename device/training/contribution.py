"""Decline a plan to which the device would contribute nothing.

A gateway cannot see what a masked update holds, so it counts an update of zeros toward the cohort. A sum of one real
answer and four of zeros is that one answer.
"""

from __future__ import annotations

from typing import Final

from fleetfed.device.training.trainer import Trained, TrainingDeclinedError
from fleetfed.shared.wire.messages import DeclineReason, Plan

_ENOUGH_STEPS: Final = 10
_ENOUGH_SHARE: Final = 0.01
"""Partial work counts if it has `_ENOUGH_STEPS` batches, or this fraction of the planned ones."""


class EmptyUpdateError(TrainingDeclinedError):
    """Raised if the update would be zeros. That depends on the values of the device's examples."""


def check_contribution(trained: Trained, plan: Plan) -> None:
    """Check that a result answers everything that the plan sums.

    A comparison of two versions is optional. Only some devices have both, so ``same_work`` forbids it.

    Raises:
        TrainingDeclinedError: `CANNOT_ANSWER`. It is an `EmptyUpdateError` if no weight changed.
    """
    if plan.evaluation and not trained.holdout_examples:
        problem = "an evaluation needs held-out examples. Set data.holdout"
    elif plan.counts is not None and not trained.counts:
        problem = "the plan's metrics need held-out examples (data.holdout), and a trainer with predict_holdout()"
    elif plan.analytics is not None and plan.analytics.features and not trained.profile:
        problem = "drift detection needs a trainer whose examples() fit the plan's data profile"
    elif trained.steps < min(_ENOUGH_STEPS, _ENOUGH_SHARE * trained.planned):
        problem = f"the time ran out after {trained.steps} of {trained.planned} batches. Raise training.seconds"
    elif not plan.evaluation and not trained.delta.any():
        problem = "the training changed no weight. Check the learning rate and the sample weights"
        raise EmptyUpdateError(DeclineReason.CANNOT_ANSWER, problem)
    else:
        return
    raise TrainingDeclinedError(DeclineReason.CANNOT_ANSWER, problem)
