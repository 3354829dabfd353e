"""Match an object detector's detections with labels, and compute F1, AP50, precision and recall. Pure.

AP50 is COCO's average precision at an intersection over union of 0.5. Only the trained classes count, because the
objects of the others may lack labels.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.boxes import Objects
from fleetfed.shared.model.detections import SAME_OBJECT, detect, labeled, overlaps
from fleetfed.shared.model.measurement import Measurement
from fleetfed.shared.wire.metric import AP50, DETECTION_SCORES, Metric

_MATCH: Final = np.dtype([("label", "i4"), ("score", "f4"), ("is_right", "?")])
_RECALLS: Final = np.linspace(0, 1, 101)


class Matches(NamedTuple):
    """What the scores need of one picture. It takes about a kilobyte, where its candidates take megabytes.

    Attributes:
        detections: the ``label``, ``score`` and ``is_right`` of each detection.
        labels: the class of each labeled box.
    """

    detections: Array
    labels: Array


class BoxCounts(NamedTuple):
    """One picture's boxes of the trained classes, at the model's threshold."""

    right: int
    false: int
    missed: int


def count_boxes(outputs: Array, targets: Array, objects: Objects) -> list[BoxCounts]:
    """Return the counts of each picture of a batch. `fleetfed.shared.model.boxes` gives the shapes."""
    return [_count(picture, objects) for picture in match(outputs, targets, objects, min_score=objects.threshold)]


def _count(picture: Matches, objects: Objects) -> BoxCounts:
    detections = picture.detections
    shown = detections[(detections["score"] >= objects.threshold) & np.isin(detections["label"], objects.trained)]
    right = int(shown["is_right"].sum())
    labels = int(np.isin(picture.labels, objects.trained).sum())
    return BoxCounts(right, len(shown) - right, labels - right)


def f1_score(pictures: Sequence[BoxCounts] | Array) -> float:
    """Return the F1 of the total counts of n pictures, which have the shape (n, 3). n must be at least 1.

    Without any labeled object, F1 is always 0. The score is then ``1 / (1 + false boxes per picture)`` instead.
    """
    numerators, denominators = _f1_terms(pictures)
    return float(numerators.sum() / denominators.sum())


def linearized_f1(pictures: Sequence[BoxCounts] | Array) -> NDArray[np.float64]:
    """Return one value per picture. Their mean is `f1_score`, and their spread gives its standard error.

    This is the Taylor linearization of a ratio (Woodruff 1971). A single value can be below 0 or above 1.
    """
    numerators, denominators = _f1_terms(pictures)
    score = f1_score(pictures)
    return np.asarray(score + (numerators - score * denominators) / denominators.mean())


def _f1_terms(pictures: Sequence[BoxCounts] | Array) -> tuple[Array, Array]:
    right, false, missed = np.array(pictures).T
    if not (right + missed).any():
        return np.ones(len(pictures)), 1 + false
    return 2 * right, 2 * right + false + missed


def match(outputs: Array, targets: Array, objects: Objects, *, min_score: float = 0.0) -> list[Matches]:
    """Return the matches of each picture of a batch."""
    pictures = zip(outputs, targets, strict=True)
    return [_match(detect(candidates, objects, min_score), labeled(target)) for candidates, target in pictures]


def _match(found: Array, labels: Array) -> Matches:
    """Give each detection, the best first, the free label of its class that it overlaps most."""
    detections = np.zeros(len(found), _MATCH)
    detections["label"], detections["score"] = found["label"], found["score"]
    quality = overlaps(found["box"], labels[:, 1:]) * (found["label"][:, None] == labels[:, 0])
    for at, row in enumerate(quality):
        if row.max(initial=0) >= SAME_OBJECT:
            detections["is_right"][at] = True
            quality[:, row.argmax()] = 0
    return Matches(detections, labels[:, 0].astype(np.int32))


def measure_matches(pictures: Sequence[Matches], objects: Objects) -> Measurement:
    """Return the scores of each trained class, and their unweighted means over the classes that have them.

    The overall F1 is `f1_score` instead of a mean. All scores except AP50 use the model's threshold. A class without
    labels has no AP50 and no recall.
    """
    if not pictures:
        return Measurement()
    found = np.concatenate([each.detections for each in pictures])
    found = found[np.argsort(-found["score"], kind="stable")]
    counts = np.bincount(np.concatenate([each.labels for each in pictures]), minlength=objects.classes)
    rows = [
        _score_class(found[found["label"] == label], int(counts[label]), objects.threshold) for label in objects.trained
    ]
    values = {}
    for name in DETECTION_SCORES:
        if known := [row[name] for row in rows if name in row]:
            values[name] = float(np.mean(known))
    values[Metric.F1.value] = f1_score([_count(picture, objects) for picture in pictures])
    per_class = {name: tuple(row.get(name) for row in rows) for name in ("support", *DETECTION_SCORES)}
    return Measurement(values=values, per_class=per_class)


def _score_class(found: Array, labels: int, threshold: float) -> dict[str, float]:
    shown = found["is_right"][found["score"] >= threshold]
    scores = {"support": float(labels)}
    if labels or len(shown):
        scores[Metric.F1] = float(2 * shown.sum() / (len(shown) + labels))
        scores[Metric.PRECISION] = float(shown.sum() / max(len(shown), 1))
    if labels:
        scores[Metric.RECALL] = float(shown.sum() / labels)
        scores[AP50] = _average_precision(found["is_right"], labels)
    return scores


def _average_precision(is_right: Array, labels: int) -> float:
    """Return the mean, over 101 recalls, of the best precision with at least that recall."""
    right = np.cumsum(is_right)
    precisions = np.append(right / np.arange(1, len(right) + 1), 0.0)
    best = np.maximum.accumulate(precisions[::-1])[::-1]
    return float(best[np.searchsorted(right / labels, _RECALLS)].mean())
