"""Directories of pictures with a mask for each."""

from dataclasses import replace

import numpy as np
import pytest
from PIL import Image, ImageFilter

from fleetfed.sdk.data import datasets
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import load, read_targets
from fleetfed.shared.errors import DataError
from fleetfed.shared.model.card import Output
from fleetfed.shared.model.pixels import Fit
from tests.shared.data.examples import card, write_image

MASK = np.array([[0, 1], [1, 1]], np.uint8)


def read(path, classes=2, fit=None, side=2):
    output = Output(shape=(side, side, classes if classes > 2 else 1), classes=classes, steps=(side, side))
    return load(DataConfig(path=path), replace(card(shape=(8, 8, 3), fit=fit), outputs=(output,)))


def write(root, mask, picture="images/a.jpg", name="masks/a.png", palette=False):
    large = mask.repeat(16, 0).repeat(16, 1)
    write_image(root / picture, np.full((*large.shape[:2], 3), 200, np.uint8))
    write_image(root / name, large)
    if palette:
        image = Image.fromarray(large)
        image.putpalette([0, 0, 0, 200, 0, 0, 0, 200, 0])
        image.save(root / name)
    return root


@pytest.mark.parametrize(
    ("mask", "picture", "name"),
    [
        (MASK, "images/a.jpg", "masks/a.png"),
        (255 * MASK, "train/images/a.jpg", "train/labels/a.png"),
        (255 * MASK, "images/a.jpg", "masks/a.jpg"),
        (MASK.astype(bool), "a.jpg", "a_mask.png"),
        (np.dstack([255 * MASK] * 3), "JPEGImages/a.jpg", "SegmentationClass/a.png"),
    ],
)
def test_two_classes_are_read_from_each_usual_form(tmp_path, mask, picture, name):
    root = write(tmp_path / "lanes", mask, picture, name)
    assert read(root).y.tolist() == [MASK.tolist()]
    assert datasets.paths_of(root) == datasets.paths_of(tmp_path) == {"lanes": root}
    assert np.unique(read_targets(DataConfig(path=root))).tolist() == [0, 1]


def test_palette_indices_are_class_numbers(tmp_path):
    assert read(write(tmp_path, 2 * MASK, palette=True), 3).y.tolist() == [(2 * MASK).tolist()]


def test_mask_is_padded_like_its_picture(tmp_path):
    data = read(write(tmp_path, np.ones((1, 2), np.uint8)), fit=Fit.PAD, side=8)
    np.testing.assert_array_equal(data.y[0] == 1, data.x[0, ..., 0] != 114)


@pytest.mark.parametrize(
    ("mask", "message"),
    [
        (np.dstack([MASK, 0 * MASK, 9 * MASK]), "has colors"),
        (np.array([[0, 1], [255, 1]], np.uint8), "label 255"),
        (np.dstack([0 * MASK] * 3 + [255 * MASK]), "only in its transparency"),
        (np.array([[0, 127], [255, 0]], np.uint8), "gray value 127"),
    ],
)
def test_classes_of_a_mask_are_not_guessed(tmp_path, mask, message):
    with pytest.raises(DataError, match=message):
        read(write(tmp_path, mask))


def test_picture_without_a_mask_is_counted_and_a_classifier_is_told_why(tmp_path):
    write_image(write(tmp_path, MASK) / "images/b.jpg", MASK)
    assert "skipped 1 pictures without a mask" in read(tmp_path).notes[0]
    with pytest.raises(DataError, match="has masks, but model"):
        load(DataConfig(path=tmp_path), card())


def test_soft_edges_are_no_class(tmp_path):
    with Image.open(path := write(tmp_path, 255 * MASK) / "masks/a.png") as image:
        image.filter(ImageFilter.GaussianBlur(2)).save(path)
    assert read(tmp_path).y.tolist() == [MASK.tolist()]
