"""Compute an update's aggregation weight when devices do unequal amounts of work.

The mean is ``sum(weight * delta) / sum(weight)``. A larger weight gives a device more influence, and the result still
lies between the devices' models. Scaling a delta up extrapolates beyond the device's model, and a fleet diverges if the
mean overshoots by a factor of two or more. So partial work is compensated mostly by weight.
`bench/learning/unequal_data.py` and `bench/learning/unequal_fleet.py` compare the two approaches.
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Final

import numpy as np

from fleetfed.device.training.pace import rate_factors
from fleetfed.device.training.trainer import Trained
from fleetfed.shared.aggregate.quantize import MIN_OUTLIER_TO_MAX_NORM_RATIO
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.recipe import LABELED_PICTURE_WEIGHT, recipe_of
from fleetfed.shared.wire.messages import Optimizer, Plan, Quantization, Training

MAX_PARTIAL_WORK_COMPENSATION_FACTOR: Final = 5.0
"""Partial work is compensated by at most this factor, because more would mostly amplify noise."""
MAX_DELTA_SCALE_FACTOR: Final = 1.5
"""Compensation scales the delta by at most this factor. The remaining factor multiplies the weight."""
_MAX_RMS_TO_CLIP_RATIO: Final = 0.8 * MIN_OUTLIER_TO_MAX_NORM_RATIO
"""Keeps an update below the gateway's outlier threshold, with a margin for rounding noise."""


def assign_weight(trained: Trained, plan: Plan, training: Training, card: ModelCard) -> Trained:
    """Return the result with its weight set. The delta is scaled in place, except for its moving statistics.

    Args:
        trained: The trainer's result.
        plan: The plan of the round.
        training: The plan's training settings for this device.
        card: The model card.
    """
    scale = 1.0
    weight = float(trained.examples)
    # A picture without a label teaches little, so a device that has only those would dilute the mean.
    if trained.labeled is not None and recipe_of(card).weighs_labels and plan.privacy is None:
        weight = float(trained.labeled * LABELED_PICTURE_WEIGHT)
    full_weight = plan.train.weight_of(round(weight))
    if training.effective_steps and trained.steps:
        scale = _step_distance(training, training.effective_steps) / _step_distance(training, trained.steps)
    elif trained.planned > trained.steps:
        compensation = min(_planned_to_done_ratio(trained, training), MAX_PARTIAL_WORK_COMPENSATION_FACTOR)
        scale = min(compensation, MAX_DELTA_SCALE_FACTOR)
        weight *= compensation / scale
    weight = plan.train.weight_of(round(weight))
    parts = {index: part for index, part in enumerate(card.table.splits()) if index not in card.statistics}
    # If the device did k times the usual work, its update is shrunk by up to k, so that the gateway does not reject it
    # as an outlier. An update that is large for any other reason stays an outlier.
    if (extra := _extra_work(weight, trained.seen, plan.train.quantization)) > 1:
        with np.errstate(over="ignore", invalid="ignore"):
            squares = {index: float(np.dot(trained.delta[part], trained.delta[part])) for index, part in parts.items()}
        squared_norm_in_clips = sum(
            square / plan.train.quantization.clips[index] ** 2 for index, square in squares.items()
        )
        size = sum(card.tensors[index].size for index in parts)
        rms_to_clip_ratio = (
            scale * weight / plan.train.quantization.weight_cap * math.sqrt(squared_norm_in_clips / size)
        )
        if rms_to_clip_ratio > _MAX_RMS_TO_CLIP_RATIO:
            target_weight = weight / min(rms_to_clip_ratio / _MAX_RMS_TO_CLIP_RATIO, extra)
            weight = max(math.floor(target_weight), 1)
            scale *= min(target_weight, 1.0)
    if scale != 1:
        for part in parts.values():
            trained.delta[part] *= np.float32(scale)
    return replace(trained, weight=weight, full_weight=full_weight)


def _planned_to_done_ratio(trained: Trained, training: Training) -> float:
    """Return the ratio of a straggler's planned work to its partial work. At a pace, the last steps are small."""
    steps = max(trained.steps, 1)
    if not training.pace:
        return trained.planned / steps
    factors = rate_factors(trained.planned)
    return float(factors.sum() / factors[:steps].sum())


def _extra_work(weight: int, examples: int, quantization: Quantization) -> float:
    """Return how many times the usual work a device did; 0 if the plan does not specify the usual work."""
    usual = quantization.usual_work
    return weight / quantization.weight_cap * examples / usual if usual else 0.0


def _step_distance(training: Training, steps: int) -> float:
    """Return how far a constant gradient moves a weight, in units of one plain SGD step (FedNova's norm of ``a``)."""
    if training.optimizer is not Optimizer.SGD:
        return steps
    moved = velocity = 0.0
    for _ in range(steps):
        gradient = 1 - training.learning_rate * training.proximal * moved
        velocity = training.momentum * velocity + gradient
        moved += training.momentum * velocity + gradient if training.nesterov else velocity
    return moved
