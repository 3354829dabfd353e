"""Boxes in arrays, and their partitioning."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.box_exports import write_export
from fleetfed_testing.object_detectors import model, squares

import fleetfed
from fleetfed.sdk.run import Run
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import Dataset, load
from fleetfed.shared.errors import ConfigError, DataError
from fleetfed.shared.model.scoring.detections import labeled

X, Y = squares(12)
LISTS = [labeled(each).tolist() for each in Y]


def read(arrays: Any) -> Dataset:
    return load(DataConfig(), model().card, arrays=arrays)


@pytest.mark.parametrize("y", [Y[:, :2], np.pad(Y, ((0, 0), (70, 0), (0, 0))), LISTS, list(map(labeled, Y))])
def test_boxes_with_any_padding_or_none_give_the_same_targets(y: Any) -> None:
    np.testing.assert_array_equal(read((X, y)).y, Y)
    np.testing.assert_array_equal(read({"x": X, "y": y}).y, Y)


def test_npz_with_an_unknown_class_skips_that_picture(tmp_path: Path) -> None:
    y = Y[:, :2].copy()
    y[0, 0] = 3, 0.5, 0.5, 0.2, 0.2
    np.savez(tmp_path / "data.npz", x=X, y=y)
    data = load(DataConfig(path=tmp_path / "data.npz"), model().card)
    np.testing.assert_array_equal(data.y, Y[1:])
    assert "example 1: expected a class from 0 to 2, found 3" in data.notes[0]


@pytest.mark.parametrize("y", [Y[..., 1:], np.zeros(12), ["red"] * 12])
def test_targets_of_another_form_are_rejected(y: Any) -> None:
    with pytest.raises(DataError, match="five numbers"):
        read((X, y))


def test_boxes_of_untrained_classes_are_noted() -> None:
    assert "not trained ('green')" in read((X, Y)).notes[0]
    assert "will unlearn 'red', 'blue'" in read((X, [[(1, 0.5, 0.5, 0.2, 0.2)]] * 12)).notes[0]
    assert "only on false alarms" in read((X, [[]] * 12)).notes[0]


def test_partition_of_an_export_equals_that_of_its_lists(tmp_path: Path) -> None:
    write_export(tmp_path, X, Y)
    with pytest.raises(ConfigError, match="Pass model="):
        fleetfed.partition(tmp_path, devices=2)
    with pytest.warns(UserWarning, match="not trained"):
        parts = fleetfed.partition(tmp_path, model=Run(model=model().data, card=model().card), devices=2)
    np.testing.assert_equal(parts, fleetfed.partition(X, LISTS, devices=2))
