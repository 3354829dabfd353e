"""Covers how a FOMO's cells become detections, and how those are matched with labels."""

import numpy as np
import pytest

from fleetfed.shared.model.boxes import Objects
from fleetfed.shared.model.scoring.detection_scores import count_boxes, match, measure_matches
from fleetfed.shared.model.scoring.detections import decode, detect

OBJECTS = Objects(classes=2, trained=(0, 1), grid=(5, 10))


def candidates(*cells: tuple[int, int, int, float]):
    """Each cell is a row, a column, a class and a score."""
    grid = np.zeros((5, 10, 3), np.float32)
    for row, column, label, score in cells:
        grid[row, column, 1 + label] = score
    return decode([grid], (1,) * 4, OBJECTS)


def test_cells_of_a_class_that_touch_at_a_corner_are_one_detection() -> None:
    found = detect(candidates((1, 1, 0, 0.6), (2, 2, 0, 0.9), (2, 3, 1, 0.8), (2, 4, 0, 0.7)), OBJECTS, 0.5)
    assert found["label"].tolist() == [0, 1, 0]
    assert found["score"] == pytest.approx([0.9, 0.8, 0.7])
    assert found["box"][0] == pytest.approx([0.2, 0.4, 0.2, 0.4])


def test_cells_merge_at_the_callers_score() -> None:
    chain = candidates((0, 0, 0, 0.9), (0, 1, 0, 0.6), (0, 2, 0, 0.9))
    assert [len(detect(chain, OBJECTS, score)) for score in (0.5, 0.8)] == [1, 2]


@pytest.mark.parametrize(
    ("cells", "counts"),
    [
        ([(2, 4, 0, 0.9), (2, 5, 0, 0.9), (3, 5, 0, 0.9)], (1, 0, 0)),
        ([(2, 3, 0, 0.9), (2, 6, 0, 0.9)], (1, 1, 0)),
        ([(2, 7, 0, 0.9)], (0, 1, 1)),
        ([(2, 5, 1, 0.9)], (0, 1, 1)),
        ([(2, 5, 0, 0.4)], (0, 0, 1)),
    ],
    ids=["merged", "twice", "too far", "other class", "weak"],
)
def test_objects_are_counted_by_their_centers_whatever_their_size(cells, counts) -> None:
    assert count_boxes(candidates(*cells)[None], np.array([[[0, 0.5, 0.5, 0.9, 0.9]]]), OBJECTS) == [counts]


def test_weak_peak_counts_for_the_average_precision_but_not_for_f1() -> None:
    outputs = candidates((2, 5, 0, 0.4), (2, 6, 0, 0.3), (0, 0, 0, 0.1))[None]
    values = measure_matches(match(outputs, np.array([[[0, 0.5, 0.5, 0.1, 0.1]]]), OBJECTS), OBJECTS).values
    assert (values["ap50"], values["f1"]) == (1, 0)
