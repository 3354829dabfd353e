"""The loss of an object detector of any family. `fleetfed.shared.model.boxes` gives the shapes.

Each label claims the candidates that match it nearly as well as its best candidate, by overlap and by score. This is a
form of task-aligned assignment (Feng et al. 2021). The loss is a cross-entropy over the trained classes of all
candidates. The target is a candidate's overlap with the label that claims it, or 0. The box coordinates are not
trained.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np

from fleetfed.models.autodiff import functions as f
from fleetfed.models.autodiff.shapes import slice_axis, take
from fleetfed.models.autodiff.tensor import Tensor, no_gradients, reduce_sum
from fleetfed.shared.model.boxes import MAX_LABELED_BOXES_PER_PICTURE, Objects

_MIN_MATCH_TO_BEST_QUALITY_RATIO: Final = 0.8
"""A label claims the candidates whose quality reaches this fraction of its best candidate's."""
_CLASS_SCORE_EXPONENT_IN_QUALITY: Final = 0.1
"""Weights the score in a candidate's quality. By overlap alone, a label would claim many candidates that the original
model has learned to reject."""
_LOSS_SCALE: Final = 0.1
"""This factor brings the loss of a typical picture to about 1."""


def box_losses(scores: Tensor, targets: Tensor, objects: Objects) -> Tensor:
    """Return each picture's loss, of shape (n,). ``scores`` is the output, with logits in place of probabilities."""
    used = take(scores, 2, [0, 1, 2, 3, *np.add(objects.trained, 4)])
    boxes = [slice_axis(used, 2, column, column + 1) for column in range(4)]
    logits = slice_axis(used, 2, 4, None)
    with no_gradients(scores.graph):
        labels = [
            slice_axis(targets, 2, column, column + 1).reshape(-1, 1, MAX_LABELED_BOXES_PER_PICTURE)
            for column in range(5)
        ]
        log_score = -f.softplus(-f.reduce_max(logits, 2))
        claims = _claims(_iou(boxes, labels[1:]) * f.exp(log_score * _CLASS_SCORE_EXPONENT_IN_QUALITY))
        label, *target_boxes = (reduce_sum(claims * field, [2]) for field in labels)
        is_class = f.relu(1.0 - f.absolute(label - np.array(objects.trained, np.float32)))
        target_scores = _iou(boxes, target_boxes) * is_class
    cross_entropy = f.softplus(logits) - logits * target_scores
    return reduce_sum(cross_entropy, [1, 2]).reshape(-1) * _LOSS_SCALE


def _claims(quality: Tensor) -> Tensor:
    """Return 1 where a label claims a candidate, of shape (n, candidates, labels). No candidate has two labels."""
    near_best = quality * f.step(quality - f.reduce_max(quality, 1) * _MIN_MATCH_TO_BEST_QUALITY_RATIO)
    is_best = 1.0 - f.step(f.maximum(f.reduce_max(near_best, 2), 1e-12) - near_best)
    # If several labels fit equally well, the first wins.
    ranks = is_best * np.arange(MAX_LABELED_BOXES_PER_PICTURE, 0, -1, dtype=np.float32)
    return f.step(ranks - f.maximum(f.reduce_max(ranks, 2) - 0.5, 0.5))


def _iou(a: Sequence[Tensor], b: Sequence[Tensor]) -> Tensor:
    """Return the intersection over union of boxes, each given as four tensors that broadcast."""
    sides = []
    for center, size in ((0, 2), (1, 3)):
        gap = f.absolute(a[center] - b[center]) - (a[size] * 0.5 + b[size] * 0.5)
        sides.append(f.relu(-f.maximum(f.maximum(gap, -a[size]), -b[size])))
    intersection = sides[0] * sides[1]
    return intersection / (f.absolute(a[2] * a[3]) + 1e-9 + b[2] * b[3] - intersection)
