"""Match an object detector's detections with labels, and compute F1, AP50, precision and recall. Pure.

AP50 is COCO's average precision at an intersection over union of 0.5. Only the trained classes count, because objects
of other classes may lack labels. For a FOMO, all scores match by the distance of the centers instead.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.boxes import Objects
from fleetfed.shared.model.scoring.detections import detect, labeled, pairwise_fit
from fleetfed.shared.model.scoring.measurement import Measurement
from fleetfed.shared.wire.metric import AP50_KEY, DETECTION_SCORES, Metric

_MATCH_DTYPE: Final = np.dtype([("label", "i4"), ("score", "f4"), ("is_right", "?")])
_RECALL_LEVELS: Final = np.linspace(0, 1, 101)


class Matches(NamedTuple):
    """The data that the scores need about one picture: about a kilobyte, whereas its candidates take megabytes.

    Attributes:
        detections: the ``label``, ``score`` and ``is_right`` of each detection.
        labels: the class of each labeled box.
    """

    detections: Array
    labels: Array


class BoxCounts(NamedTuple):
    """One picture's boxes of the trained classes, at the model's threshold."""

    true_positives: int
    false_positives: int
    false_negatives: int


def count_boxes(outputs: Array, targets: Array, objects: Objects) -> list[BoxCounts]:
    """Return the counts of each picture of a batch. `fleetfed.shared.model.boxes` gives the shapes."""
    return [_count(picture, objects) for picture in match(outputs, targets, objects, min_score=objects.threshold)]


def _count(picture: Matches, objects: Objects) -> BoxCounts:
    detections = picture.detections
    reported = detections[(detections["score"] >= objects.threshold) & np.isin(detections["label"], objects.trained)]
    true_positives = int(reported["is_right"].sum())
    label_count = int(np.isin(picture.labels, objects.trained).sum())
    return BoxCounts(true_positives, len(reported) - true_positives, label_count - true_positives)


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
    true_positives, false_positives, false_negatives = np.array(pictures).T
    if not (true_positives + false_negatives).any():
        return np.ones(len(pictures)), 1 + false_positives
    return 2 * true_positives, 2 * true_positives + false_positives + false_negatives


def match(outputs: Array, targets: Array, objects: Objects, *, min_score: float = 0.0) -> list[Matches]:
    """Return the matches of each picture of a batch."""
    pictures = zip(outputs, targets, strict=True)
    return [_match(detect(candidates, objects, min_score), labeled(target), objects) for candidates, target in pictures]


def _match(detected: Array, labels: Array, objects: Objects) -> Matches:
    """Match each detection, best first, with the unmatched label of its class that it fits best."""
    detections = np.zeros(len(detected), _MATCH_DTYPE)
    detections["label"], detections["score"] = detected["label"], detected["score"]
    fits = pairwise_fit(detected["box"], labels[:, 1:], objects) * (detected["label"][:, None] == labels[:, 0])
    for index, row in enumerate(fits):
        if row.max(initial=0) > 0:
            detections["is_right"][index] = True
            fits[:, row.argmax()] = 0
    return Matches(detections, labels[:, 0].astype(np.int32))


def measure_matches(pictures: Sequence[Matches], objects: Objects) -> Measurement:
    """Return the scores of each trained class, and their unweighted means over the classes where they are defined.

    The overall F1 is `f1_score` instead of a mean. All scores except AP50 use the model's threshold. A class without
    labels has no AP50 and no recall.
    """
    if not pictures:
        return Measurement()
    detections = np.concatenate([picture.detections for picture in pictures])
    detections = detections[np.argsort(-detections["score"], kind="stable")]
    counts = np.bincount(np.concatenate([picture.labels for picture in pictures]), minlength=objects.classes)
    rows = [
        _score_class(detections[detections["label"] == label], int(counts[label]), objects.threshold)
        for label in objects.trained
    ]
    values = {}
    for name in DETECTION_SCORES:
        if class_scores := [row[name] for row in rows if name in row]:
            values[name] = float(np.mean(class_scores))
    values[Metric.F1.value] = f1_score([_count(picture, objects) for picture in pictures])
    per_class = {name: tuple(row.get(name) for row in rows) for name in ("support", *DETECTION_SCORES)}
    return Measurement(values=values, per_class=per_class)


def _score_class(detections: Array, labels: int, threshold: float) -> dict[str, float]:
    reported = detections["is_right"][detections["score"] >= threshold]
    scores = {"support": float(labels)}
    if labels or len(reported):
        scores[Metric.F1] = float(2 * reported.sum() / (len(reported) + labels))
        scores[Metric.PRECISION] = float(reported.sum() / max(len(reported), 1))
    if labels:
        scores[Metric.RECALL] = float(reported.sum() / labels)
        scores[AP50_KEY] = _average_precision(detections["is_right"], labels)
    return scores


def _average_precision(is_right: Array, labels: int) -> float:
    """Return the mean, over 101 recall levels, of the best precision with at least that recall."""
    true_positives = np.cumsum(is_right)
    precisions = np.append(true_positives / np.arange(1, len(true_positives) + 1), 0.0)
    best = np.maximum.accumulate(precisions[::-1])[::-1]
    return float(best[np.searchsorted(true_positives / labels, _RECALL_LEVELS)].mean())
