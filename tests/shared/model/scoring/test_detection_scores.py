"""Covers an object detector's F1, AP50, precision and recall."""

from dataclasses import replace

import numpy as np
import pytest

from fleetfed.shared.model.boxes import Objects
from fleetfed.shared.model.scoring.detection_scores import (
    BoxCounts,
    count_boxes,
    f1_score,
    linearized_f1,
    match,
    measure_matches,
)
from fleetfed.shared.model.scoring.detections import detect, labeled

OBJECTS = Objects(classes=4, trained=(0, 1, 3), most_overlap=1.0)
LEFT, RIGHT = [0.25, 0.5, 0.25, 0.25], [0.75, 0.5, 0.25, 0.25]


def measured(outputs, targets):
    return measure_matches(match(np.array(outputs), np.array(targets), OBJECTS), OBJECTS)


def as_coco(pictures):
    """Return a COCO data set for each picture's rows of label, score and box."""
    coco, rows = pytest.importorskip("pycocotools.coco").COCO(), list[dict[str, object]]()
    for picture, boxes in enumerate(pictures):
        for label, score, box in boxes:
            place = {"image_id": picture, "bbox": [*(box[:2] - box[2:] / 2), *box[2:]], "area": 1, "iscrowd": 0}
            rows.append({"id": len(rows) + 1, "category_id": int(label), "score": score, **place})
    coco.dataset = {
        "images": [{"id": each} for each in range(len(pictures))],
        "categories": [{"id": each} for each in OBJECTS.trained],
        "annotations": rows,
    }
    coco.createIndex()
    return coco


@pytest.mark.long_cases
@pytest.mark.parametrize("seed", range(3))
def test_ap50_of_crowded_pictures_with_tied_scores_equals_that_of_pycocotools(seed: int) -> None:
    rng = np.random.default_rng(seed)
    labels, boxes = rng.integers(4, size=(20, 8)), rng.uniform(0.25, 0.55, (20, 8, 4))
    targets = np.dstack([labels, boxes]) * (np.arange(8) < rng.integers(9, size=(20, 1)))[..., None]
    scores = (0.3 * np.eye(4)[labels].repeat(3, axis=1) + rng.uniform(0, 0.7, (20, 24, 4))).round(2)
    outputs = np.dstack([boxes.repeat(3, axis=1) + rng.normal(0, 0.05, (20, 24, 4)), scores])
    truth = as_coco([[(row[0], 1, row[1:]) for row in labeled(each)] for each in targets])
    found = as_coco([detect(each, OBJECTS) for each in outputs])
    reference = pytest.importorskip("pycocotools.cocoeval").COCOeval(truth, found, "bbox")
    reference.evaluate()
    reference.accumulate()
    reference.summarize()
    ours = measured(outputs, targets)
    assert 0.1 < ours.values["ap50"] == pytest.approx(reference.stats[1])
    assert ours.per_class["ap50"] == pytest.approx(reference.eval["precision"][0, :, :, 0, -1].mean(axis=0))


def test_duplicate_lowers_precision_and_a_faint_detection_counts_only_for_ap50() -> None:
    candidates = [[*LEFT, 0.9, 0, 0, 0], [*LEFT, 0.8, 0, 0, 0], [*RIGHT, 0.3, 0, 0, 0], [*RIGHT, 0, 0, 0.9, 0]]
    found = measured([candidates], [[[0, *LEFT], [0, *RIGHT], [2, *LEFT]]])
    assert found.values == pytest.approx({"f1": 0.5, "ap50": (51 + 50 * 2 / 3) / 101, "precision": 0.5, "recall": 0.5})
    assert found.per_class["recall"] == (0.5, None, None)


def test_picture_without_labels_has_no_ap50_and_no_recall() -> None:
    assert measured([[[*LEFT, 0.9, 0, 0, 0]]], np.zeros((1, 1, 5))).values == {"f1": 0.5, "precision": 0}


def test_label_without_any_detection_gives_scores_of_zero() -> None:
    assert measured(np.zeros((1, 1, 8)), [[[1, *LEFT]]]).values == {"f1": 0, "ap50": 0, "precision": 0, "recall": 0}


@pytest.mark.parametrize(("threshold", "expected"), [(0.25, (2, 1, 0)), (0.5, (1, 1, 1)), (0.95, (0, 0, 2))])
def test_boxes_of_the_trained_classes_are_counted_at_the_threshold(threshold: float, expected: BoxCounts) -> None:
    candidates = [[*LEFT, 0.9, 0, 0, 0], [*LEFT, 0, 0.8, 0, 0], [*RIGHT, 0.3, 0, 0, 0], [*RIGHT, 0, 0, 0.9, 0]]
    labels = [[0, *LEFT], [0, *RIGHT], [2, *LEFT]]
    assert count_boxes(np.array([candidates]), np.array([labels]), replace(OBJECTS, threshold=threshold)) == [expected]


@pytest.mark.parametrize(
    ("counts", "expected"),
    [
        ([(3, 0, 1), (0, 0, 0)], 6 / 7),
        ([(3, 0, 1), (0, 5, 0)], 6 / 12),
        ([(0, 0, 0), (0, 0, 0)], 1),
        ([(0, 1, 0), (0, 0, 0)], 2 / 3),
        ([(0, 1, 0), (0, 5, 0)], 1 / 4),
    ],
)
def test_false_boxes_on_empty_pictures_lower_the_f1_with_and_without_labels(counts, expected: float) -> None:
    pictures = [BoxCounts(*picture) for picture in counts]
    assert f1_score(pictures) == pytest.approx(expected)
    assert linearized_f1(pictures).mean() == pytest.approx(expected)


def test_spread_of_the_linearized_f1_matches_a_bootstrap() -> None:
    rng = np.random.default_rng(0)
    counts = rng.poisson([1, 0.5, 0.5], (100, 3))
    right, false, missed = rng.choice(counts, (2000, 100)).sum(axis=1).T
    standard_error = linearized_f1([BoxCounts(*picture) for picture in counts]).std() / 10
    assert standard_error == pytest.approx(np.std(2 * right / (2 * right + false + missed)), rel=0.1)
