"""Decode an object detector's tensors, and choose its detections. `boxes` gives the shapes. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.boxes import MAX_BOXES, Objects

DETECTION: Final = np.dtype([("label", "i4"), ("score", "f4"), ("box", "f4", (4,))])
SAME_OBJECT: Final = 0.5
"""The intersection over union from which two boxes show the same object."""


def decode(tensors: Sequence[Array], scales: Sequence[float], classes: int) -> NDArray[np.float32]:
    """Return one picture's candidates, from the real values of the tensors in `Origin.outputs`.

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


def overlaps(one: Array, other: Array) -> Array:
    """Return the intersection over union of boxes of shape (n, 4) and (m, 4), of shape (n, m)."""
    a = one[:, None]
    b = other[None]
    reach = (a[..., 2:] + b[..., 2:]) / 2 - np.abs(a[..., :2] - b[..., :2])
    shared = np.maximum(np.minimum(reach, np.minimum(a[..., 2:], b[..., 2:])), 0).prod(axis=-1)
    return np.asarray(shared / (np.abs(a[..., 2:].prod(axis=-1)) + b[..., 2:].prod(axis=-1) - shared + 1e-9))


def labeled(target: Array) -> Array:
    """Return the rows of one target without its padding."""
    return np.asarray(target[target[:, 3] > 0])


def detect(candidates: Array, objects: Objects, min_score: float = 0.0) -> Array:
    """Return one picture's detections after non-maximum suppression, as an array of `DETECTION`, the best first.

    A candidate counts only for its likeliest class.
    """
    found = np.empty(len(candidates), DETECTION)
    found["box"] = candidates[:, :4]
    found["label"] = candidates[:, 4:].argmax(axis=1)
    found["score"] = candidates[:, 4:].max(axis=1)
    found = found[found["score"] >= max(min_score, objects.min_score)]
    found = found[np.argsort(-found["score"], kind="stable")]
    kept: list[Array] = []
    while len(found) and len(kept) < objects.most_detections:
        best = found[0].copy()
        found = found[1:]
        kept.append(best)
        is_suppressed = overlaps(best["box"][None], found["box"])[0] > objects.most_overlap
        if not objects.suppresses_across_classes:
            is_suppressed &= found["label"] == best["label"]
        found = found[~is_suppressed]
    return np.array(kept, DETECTION)


def as_target(candidates: Array, objects: Objects) -> NDArray[np.float32]:
    """Return one picture's detections at the threshold, as if they were its labels."""
    detections = detect(candidates, objects, objects.threshold)[:MAX_BOXES]
    target = np.zeros((MAX_BOXES, 5), np.float32)
    target[: len(detections)] = np.column_stack([detections["label"], detections["box"]])
    return target


def agreement(outputs: Array, targets: Array, objects: Objects) -> float:
    """Return the share of two models' detections that the other has too. One model's come from `as_target`."""
    has_partner: list[bool] = []
    for candidates, target in zip(outputs, targets, strict=True):
        new = labeled(as_target(candidates, objects))
        old = labeled(target)
        is_same = (overlaps(new[:, 1:], old[:, 1:]) >= SAME_OBJECT) & (new[:, :1] == old[:, 0])
        has_partner += [*is_same.any(axis=0), *is_same.any(axis=1)]
    return float(np.mean(has_partner)) if has_partner else 1.0
