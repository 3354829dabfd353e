"""Covers an object detector's AP50, precision and recall."""

import numpy as np
import pytest

from fleetfed.shared.model.boxes import Objects
from fleetfed.shared.model.detection_scores import match, measure_matches
from fleetfed.shared.model.detections import detect, labeled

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
    assert found.values == pytest.approx({"ap50": (51 + 50 * 2 / 3) / 101, "precision": 0.5, "recall": 0.5})
    assert found.per_class["recall"] == (0.5, None, None)


def test_picture_without_labels_gives_only_the_precision_of_its_false_alarm() -> None:
    assert measured([[[*LEFT, 0.9, 0, 0, 0]]], np.zeros((1, 1, 5))).values == {"precision": 0}


def test_label_without_any_detection_gives_scores_of_zero() -> None:
    assert measured(np.zeros((1, 1, 8)), [[[1, *LEFT]]]).values == {"ap50": 0, "precision": 0, "recall": 0}
