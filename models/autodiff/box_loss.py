"""The loss of an object detector of any family. `fleetfed.shared.model.boxes` gives the shapes.

Each label claims the candidates that overlap it nearly as well as its best one. Their boxes get an IoU loss (Yu et al.
2016). The trained classes of all candidates get a focal loss (Lin et al. 2017). So a label of another class trains only
boxes, and a picture without labels only lowers scores.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from fleetfed.models.autodiff import functions as f
from fleetfed.models.autodiff.shapes import cut_axis, take
from fleetfed.models.autodiff.tensor import Tensor, total, untaped
from fleetfed.shared.model.boxes import MAX_BOXES, Objects
from fleetfed.shared.model.detections import CLAIMED, LOSS_SCALE


def box_losses(scores: Tensor, targets: Tensor, objects: Objects) -> Tensor:
    """Return each picture's loss, of shape (n,). ``scores`` is the output, with logits in place of probabilities."""
    used = take(scores, 2, [0, 1, 2, 3, *np.add(objects.trained, 4)])
    boxes = [cut_axis(used, 2, at, at + 1) for at in range(4)]
    logits = cut_axis(used, 2, 4, None)
    with untaped(scores.graph):
        labels = [cut_axis(targets, 2, at, at + 1).reshape(-1, 1, MAX_BOXES) for at in range(5)]
        claims = _claims(_overlap(boxes, labels[1:]))
        is_claimed = total(claims, [2])
        label, *wanted = (total(claims * each, [2]) for each in labels)
        is_object = is_claimed * f.relu(1.0 - f.absolute(label - np.array(objects.trained, np.float32)))
    focal = (f.softplus(logits) - logits * is_object) * f.square(f.sigmoid(logits) - is_object)
    losses = total(focal, [2]) + is_claimed * (1.0 - _overlap(boxes, wanted))
    return total(losses, [1]).reshape(-1) * LOSS_SCALE


def _claims(quality: Tensor) -> Tensor:
    """Return 1 where a label claims a candidate, of shape (n, candidates, labels). Each has at most one label."""
    near_best = quality * f.step(quality - f.largest(quality, 1) * CLAIMED)
    is_best = 1.0 - f.step(f.maximum(f.largest(near_best, 2), 1e-12) - near_best)
    # Of equal labels, the first wins.
    ranks = is_best * np.arange(MAX_BOXES, 0, -1, dtype=np.float32)
    return f.step(ranks - f.maximum(f.largest(ranks, 2) - 0.5, 0.5))


def _overlap(a: Sequence[Tensor], b: Sequence[Tensor]) -> Tensor:
    """Return the intersection over union of boxes, each given as four tensors that broadcast."""
    sides = []
    for center, size in ((0, 2), (1, 3)):
        gap = f.absolute(a[center] - b[center]) - (a[size] * 0.5 + b[size] * 0.5)
        sides.append(f.relu(-f.maximum(f.maximum(gap, -a[size]), -b[size])))
    shared = sides[0] * sides[1]
    return shared / (f.absolute(a[2] * a[3]) + 1e-9 + b[2] * b[3] - shared)
