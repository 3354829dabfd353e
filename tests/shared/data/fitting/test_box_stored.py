"""Boxes that an application adds to the example store."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.object_detectors import model, squares

from fleetfed.device import Examples
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import load
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.scoring.detections import labeled

X, Y = squares(6)
BOX = 0.5, 0.5, 0.25, 0.25


def test_boxes_by_name_or_number_and_false_alarms_reach_the_device(tmp_path: Path) -> None:
    examples = Examples(tmp_path)
    examples.add(X[0], boxes=[])
    examples.add(X[1], boxes=[("Blue", *BOX), (1, *BOX)])
    examples.add(X[2], boxes=[("cat", *BOX)])
    examples.extend(X, boxes=Y)
    data = load(DataConfig(path=tmp_path), model().card)
    assert [labeled(each).tolist() for each in data.y[:2]] == [[], [[2, *BOX], [1, *BOX]]]
    np.testing.assert_array_equal(data.y[2:], Y)
    assert "'cat' is not one of the model's classes" in data.notes[0]
    assert len(load(DataConfig(path=tmp_path))) == 9


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"boxes": ("red", *BOX)}, "one such tuple for each box"),
        ({"boxes": [("", *BOX)]}, "one such tuple for each box"),
        ({"boxes": [("red", 16, 16, 8, 8)]}, "Divide pixels"),
        ({"boxes": [(0, *BOX)] * 65}, "at most 64"),
        ({"boxes": [], "label": "red"}, "Omit the label"),
        ({"label": []}, "pass `boxes`"),
    ],
)
def test_invalid_boxes_are_rejected_when_added(tmp_path: Path, given: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        Examples(tmp_path).add(X[0], **given)


def test_a_picture_without_boxes_is_rejected_without_advice_to_erase_the_store(tmp_path: Path) -> None:
    Examples(tmp_path).extend(X, boxes=Y)
    with pytest.raises(ConfigError, match=r"`boxes=\[\]` for a picture without objects$"):
        Examples(tmp_path).add(X[0])
