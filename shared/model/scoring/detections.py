"""Decode an object detector's tensors, and choose its detections. `boxes` gives the shapes. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.boxes import MAX_LABELED_BOXES_PER_PICTURE, Objects
from fleetfed.shared.model.scoring.fomo_grid import cell_boxes, find_peaks, merge_cells

DETECTION_DTYPE: Final = np.dtype([("label", "i4"), ("score", "f4"), ("box", "f4", (4,))])
SAME_OBJECT_MIN_IOU: Final = 0.5
"""Two boxes with at least this intersection over union show the same object."""
SAME_OBJECT_MAX_CENTER_DISTANCE: Final = 0.2
"""The same for the centers of a FOMO's boxes, as a fraction of the picture. Edge Impulse's scores use this limit."""


def decode(tensors: Sequence[Array], scales: Sequence[float], objects: Objects) -> NDArray[np.float32]:
    """Return one picture's candidates, from the dequantized values of the tensors in `Origin.outputs`.

    Raises:
        ValueError: the tensors have other shapes.
    """
    classes = objects.classes
    if objects.grid:
        probabilities = tensors[0].reshape(-1, 1 + classes)[:, 1:]
        return np.concatenate([cell_boxes(objects.grid), probabilities], axis=1, dtype=np.float32)
    if objects.has_objectness:
        rows = tensors[0].reshape(-1, 5 + classes)
        return np.concatenate([rows[:, :4] / scales, rows[:, 4:5] * rows[:, 5:]], axis=1, dtype=np.float32)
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


def pairwise_fit(first_boxes: Array, second_boxes: Array, objects: Objects) -> Array:
    """Like `pairwise_iou`, but 0 unless two boxes show the same object. A FOMO's boxes fit by their centers."""
    if objects.grid:
        distances = np.linalg.norm(first_boxes[:, None, :2] - second_boxes[None, :, :2], axis=-1)
        return np.where(distances <= SAME_OBJECT_MAX_CENTER_DISTANCE, 1 - distances, 0)
    ious = pairwise_iou(first_boxes, second_boxes)
    return np.where(ious >= SAME_OBJECT_MIN_IOU, ious, 0)


def labeled(target: Array) -> Array:
    """Return the rows of one target without its padding."""
    return np.asarray(target[target[:, 3] > 0])


def detect(candidates: Array, objects: Objects, min_score: float = 0.0) -> Array:
    """Return one picture's detections after non-maximum suppression, as an array of `DETECTION_DTYPE`, the best first.

    A candidate counts only for its likeliest class. A FOMO's cells are merged instead of suppressed.
    """
    if objects.grid:
        return _detect_in_cells(candidates, objects, min_score)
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


def _detect_in_cells(candidates: Array, objects: Objects, min_score: float) -> Array:
    """Merge the cells that reach ``min_score``, or else the threshold.

    All cells would merge at a score of 0. So without ``min_score``, each peak below the threshold is a detection.
    """
    level = max(min_score or objects.threshold, objects.min_score)
    found: list[tuple[int, float, list[float]]] = []
    for label, scores in enumerate(candidates[:, 4:].T):
        grid = scores.reshape(objects.grid)
        found += [(label, score, box) for score, box in merge_cells(grid, level)]
        if not min_score:
            is_weak_peak = find_peaks(grid).ravel() & (scores >= objects.min_score) & (scores < level)
            found += [(label, scores[cell], candidates[cell, :4].tolist()) for cell in np.flatnonzero(is_weak_peak)]
    detections = np.array(found, DETECTION_DTYPE)
    return detections[np.argsort(-detections["score"], kind="stable")[: objects.most_detections]]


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
        is_same = (pairwise_fit(new[:, 1:], old[:, 1:], objects) > 0) & (new[:, :1] == old[:, 0])
        has_partner += [*is_same.any(axis=0), *is_same.any(axis=1)]
    return float(np.mean(has_partner)) if has_partner else 1.0
