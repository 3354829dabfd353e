"""Decode an object detector's tensors, and choose its detections. `boxes` gives the shapes. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.boxes import MAX_LABELED_BOXES_PER_PICTURE, Objects

DETECTION_DTYPE: Final = np.dtype([("label", "i4"), ("score", "f4"), ("box", "f4", (4,))])
SAME_OBJECT_MIN_IOU: Final = 0.5
"""Two boxes with at least this intersection over union show the same object."""


def decode(tensors: Sequence[Array], scales: Sequence[float], classes: int) -> NDArray[np.float32]:
    """Return one picture's candidates, from the dequantized values of the tensors in `Origin.outputs`.

    Raises:
        ValueError: the tensors have other shapes.
    """
    if len(tensors) == 1:
        rows = tensors[0].reshape(4 + classes, -1).T
        return np.concatenate([rows[:, :4] / scales, rows[:, 4:]], axis=1, dtype=np.float32)
    offsets, probabilities, anchors = tensors
    offsets = offsets.reshape(-1, 4) / scales
    anchors = anchors.reshape(-1, 4)
    center = offsets[:, :2] * anchors[:, 2:] + anchors[:, :2]
    size = np.exp(np.minimum(offsets[:, 2:], 10)) * anchors[:, 2:]
    # SSD has y before x, and may begin with a class for the background.
    parts = center[:, ::-1], size[:, ::-1], probabilities.reshape(len(anchors), -1)[:, -classes:]
    return np.concatenate(parts, axis=1, dtype=np.float32)


def pairwise_iou(first_boxes: Array, second_boxes: Array) -> Array:
    """Return the intersection over union of boxes of shape (n, 4) and (m, 4), of shape (n, m)."""
    a = first_boxes[:, None]
    b = second_boxes[None]
    overlap_extent = (a[..., 2:] + b[..., 2:]) / 2 - np.abs(a[..., :2] - b[..., :2])
    intersection = np.maximum(np.minimum(overlap_extent, np.minimum(a[..., 2:], b[..., 2:])), 0).prod(axis=-1)
    return np.asarray(
        intersection / (np.abs(a[..., 2:].prod(axis=-1)) + b[..., 2:].prod(axis=-1) - intersection + 1e-9)
    )


def labeled(target: Array) -> Array:
    """Return the rows of one target without its padding."""
    return np.asarray(target[target[:, 3] > 0])


def detect(candidates: Array, objects: Objects, min_score: float = 0.0) -> Array:
    """Return one picture's detections after non-maximum suppression, as an array of `DETECTION_DTYPE`, the best first.

    A candidate counts only for its likeliest class.
    """
    remaining = np.empty(len(candidates), DETECTION_DTYPE)
    remaining["box"] = candidates[:, :4]
    remaining["label"] = candidates[:, 4:].argmax(axis=1)
    remaining["score"] = candidates[:, 4:].max(axis=1)
    remaining = remaining[remaining["score"] >= max(min_score, objects.min_score)]
    remaining = remaining[np.argsort(-remaining["score"], kind="stable")]
    selected: list[Array] = []
    while len(remaining) and len(selected) < objects.most_detections:
        best = remaining[0].copy()
        remaining = remaining[1:]
        selected.append(best)
        is_suppressed = pairwise_iou(best["box"][None], remaining["box"])[0] > objects.most_overlap
        if not objects.suppresses_across_classes:
            is_suppressed &= remaining["label"] == best["label"]
        remaining = remaining[~is_suppressed]
    return np.array(selected, DETECTION_DTYPE)


def as_target(candidates: Array, objects: Objects) -> NDArray[np.float32]:
    """Return one picture's detections at the threshold, as if they were its labels."""
    detections = detect(candidates, objects, objects.threshold)[:MAX_LABELED_BOXES_PER_PICTURE]
    target = np.zeros((MAX_LABELED_BOXES_PER_PICTURE, 5), np.float32)
    target[: len(detections)] = np.column_stack([detections["label"], detections["box"]])
    return target


def agreement(outputs: Array, targets: Array, objects: Objects) -> float:
    """Return the fraction of detections on which two models agree. ``targets`` come from `as_target`."""
    has_partner: list[bool] = []
    for candidates, target in zip(outputs, targets, strict=True):
        new = labeled(as_target(candidates, objects))
        old = labeled(target)
        is_same = (pairwise_iou(new[:, 1:], old[:, 1:]) >= SAME_OBJECT_MIN_IOU) & (new[:, :1] == old[:, 0])
        has_partner += [*is_same.any(axis=0), *is_same.any(axis=1)]
    return float(np.mean(has_partner)) if has_partner else 1.0
