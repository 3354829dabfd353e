"""Directories of pictures with YOLO label files."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.box_exports import write_export
from fleetfed_testing.object_detectors import NAMES, model, squares
from PIL import ExifTags, Image

from fleetfed.device.training.data import TrainingData
from fleetfed.models.importer.examples import read_examples
from fleetfed.sdk.data import datasets
from fleetfed.shared.data import sources
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import Dataset, load, split
from fleetfed.shared.data.fitting.box_rows import main_classes
from fleetfed.shared.errors import DataError
from fleetfed.shared.model.pixels import Fit
from fleetfed.shared.model.scoring.detections import labeled

X, Y = squares(12)
BOX = "0 .5 .5 .25 .25\n"


def read(path: Path, **settings: Any) -> Dataset:
    return load(DataConfig(path=path, **settings), model("ssd", *NAMES).card)


@pytest.fixture
def export(tmp_path: Path) -> Path:
    return write_export(tmp_path / "export", X, Y)


@pytest.mark.parametrize(
    "layout",
    [
        ("images", "labels", "labels/classes.txt"),
        ("images/train", "labels/train", "classes.txt"),
        ("train/images", "train/labels", "classes.txt"),
        ("obj_train_data", "obj_train_data", "obj.names"),
        (".", ".", "classes.txt"),
        ("images", "labels", "../classes.txt"),
    ],
)
@pytest.mark.long
def test_export_in_each_layout_is_one_source_with_all_boxes(tmp_path: Path, layout: tuple[str, ...]) -> None:
    root = write_export(tmp_path / "door", X, Y, *layout)
    data = read(root)
    assert (data.x.tolist(), data.y.tolist(), data.notes) == (X.tolist(), Y.tolist(), ())
    assert datasets.paths_of(root) == datasets.paths_of(tmp_path) == {"door": root}
    np.testing.assert_array_equal(data.all_origins, sources.read_fingerprints(DataConfig(), root))


@pytest.mark.long
@pytest.mark.parametrize(
    ("file", "text"),
    [
        ("classes.txt", "\ufeffBlue\r\ngreen\r\nred\r\nunused\r\n\r\n"),
        ("data.yaml", "nc: 3\nnames: ['blue', \"green\",\n  red, 'a, #b'\n]  # it's all\n\nroboflow:\n  version: 1"),
        ("data.yaml", "names:\n- blue\n# comment\n- green\n- red\nnc: 3"),
        ("own.yml", "names: # classes\n  2: red\n  0: blue\n  1: 'green'\npath: ."),
        ("data.yaml", "names: {0: blue, 1: green, 2: red}"),
        ("notes.json", '{"categories": [{"id":2, "name":"red"}, {"id":0, "name":"blue"}, {"id":1, "name":"green"}]}'),
    ],
)
def test_classes_in_another_order_are_matched_by_name(export: Path, file: str, text: str) -> None:
    (export / "classes.txt").unlink()
    (export / file).write_bytes(text.encode())
    np.testing.assert_array_equal(read(export).y[..., 0], (2 - Y[..., 0]) * (Y[..., 3] > 0))


@pytest.mark.parametrize(
    ("file", "text", "message"),
    [
        ("classes.txt", "cat\ndog\nfox", "is not one of the model's classes, and the export lacks 'red'"),
        ("data.yaml", "names: [blue]", "list different classes"),
        ("data.yaml", "names: coco.names", "Replace the file by a classes.txt"),
    ],
)
def test_names_that_cannot_be_matched_reject_the_export(export: Path, file: str, text: str, message: str) -> None:
    (export / file).write_text(text)
    with pytest.raises(DataError, match=message):
        read(export)


def test_named_data_for_a_model_without_names_asks_for_its_label_file(export: Path) -> None:
    card = model().card
    assert card.objects
    card = replace(card, outputs=(replace(card.output, objects=replace(card.objects, names=())),))
    with pytest.raises(DataError, match="--label-file"):
        load(DataConfig(path=export), card)


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("0 .5 .5 .2", "expected 5 numbers"),
        ("red .5 .5 .2 .2", "expected 5 numbers"),
        ("0 .5 .5 .2 .2 .9", "without confidences"),
        ("0 .7 .7 .1 .1 .9 1 2 0", "kpt_shape"),
        ("0 .5 .5 .2 0_2", "expected 5 numbers"),
        ("0 16 16 8 8", "Divide pixels"),
        ("0 .8 .8 .9 .9", "not its corners"),
        ("0 nan .5 .2 .2", "not within the picture"),
        ("0 .5 .5 0 .2", "above 0"),
        ("3 .5 .5 .2 .2", "class 3 has no name"),
        ("\0\0\0\0", "expected 5 numbers"),
    ],
)
def test_bad_line_skips_its_picture_and_is_named(export: Path, line: str, message: str) -> None:
    (export / "labels/003.txt").write_text(f"{BOX}\n{line}")
    data = read(export)
    assert len(data) == 11
    assert "003.txt: line 3: " in data.notes[0]
    assert message in data.notes[0]


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("file", "text", "examples", "note"),
    [
        ("images/new.png", "", 12, "skipped 1 pictures without a label file"),
        ("labels/gone.txt", BOX, 12, "ignored 1 label files without a picture"),
        ("images/003.jpg", "", 11, "Rename or remove one"),
    ],
)
def test_odd_file_in_an_export_is_reported(export: Path, file: str, text: str, examples: int, note: str) -> None:
    (export / file).write_text(text)
    data = read(export)
    assert len(data) == examples
    assert note in data.notes[0]


def test_protruding_box_is_clipped_to_the_picture(export: Path) -> None:
    (export / "labels/011.txt").write_bytes("\ufeff1 .3 .5 .4 .6\r\n2\t.95 .5 .2 .2\r\n".encode())
    data = read(export)
    np.testing.assert_allclose(data.y[-1, :2], [[1, 0.3, 0.5, 0.4, 0.6], [2, 0.925, 0.5, 0.15, 0.2]], atol=1e-6)
    assert len(data.notes) == 1


@pytest.mark.long_cases
@pytest.mark.parametrize("orientation", range(1, 9))
def test_box_in_the_upright_frame_covers_its_object_in_each_orientation(export: Path, orientation: int) -> None:
    up = np.zeros((64, 128, 3), np.uint8)
    up[16:32, :32] = 255
    side = up.swapaxes(0, 1)
    stored = [up, up[:, ::-1], up[::-1, ::-1], up[::-1], side, side[::-1], side[::-1, ::-1], side[:, ::-1]]
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = orientation
    Image.fromarray(stored[orientation - 1].copy()).save(export / "images/turned.jpg", exif=exif)
    (export / "labels/turned.txt").write_text("0 .125 .375 .25 .25")
    data = read(export)
    bright = np.argwhere(data.x[-1, ..., 0] > 127)[:, ::-1]
    assert [*(bright.mean(axis=0) + 0.5), *(np.ptp(bright, axis=0) + 1)] == list(32 * data.y[-1, 0, 1:])


def test_device_with_a_cache_notices_each_change_of_labels_and_names(tmp_path: Path) -> None:
    root = write_export(tmp_path / "door", X, 0 * Y, names="../classes.txt")
    data, card = TrainingData(DataConfig(path=root, cache=tmp_path / "cache")), model().card
    assert "boxes      none\npictures   0 with boxes, 12 empty" in data.describe(card)
    (root / "labels/000.txt").write_text(BOX + "0 .2 .2 .1 .1")
    assert "boxes      red: 2\npictures   1 with boxes, 11 empty" in data.describe(card)
    (root / "labels/001.txt").unlink()
    assert "skipped 1 pictures" in data.describe(card)
    (root / "labels/001.txt").write_text(BOX)
    assert "red: 3" in data.describe(card)
    (tmp_path / "classes.txt").write_text("blue")
    assert "blue: 3" in data.describe(card)
    assert "blue: 3" in data.describe(None)


@pytest.mark.long
def test_export_above_the_memory_limit_yields_the_newest_pictures_of_each_class(tmp_path: Path) -> None:
    x, y = squares(260)
    data = read(write_export(tmp_path, x, y), max_mib=1)
    assert 0.9 * 2**20 < data.x.nbytes + data.y.nbytes <= 2**20
    kept, classes = main_classes(data.y), main_classes(y)
    for number in set(classes):
        np.testing.assert_array_equal(data.y[kept == number], y[classes == number][-sum(kept == number) :])


def test_pictures_without_labels_are_rejected_with_the_layout(export: Path) -> None:
    with pytest.raises(DataError, match="labels/NAME"):
        read(export / "images")


@pytest.mark.parametrize("part", [".", "images"])
def test_rehearsal_takes_all_pictures_with_or_without_labels(export: Path, part: str) -> None:
    (export / "labels/001.txt").unlink()
    data, notes = read_examples(export / part, model().card.inputs)
    assert (len(data), notes) == (12, [])


def test_list_of_another_split_names_the_classes_too(tmp_path: Path) -> None:
    root = write_export(tmp_path / "door", X, Y, "images/val", "labels/val", "classes.txt")
    (root / "classes.txt").unlink()
    (root / "labels/train").mkdir()
    (root / "labels/train/classes.txt").write_text("blue\ngreen\nred")
    np.testing.assert_array_equal(read(root).y[..., 0], (2 - Y[..., 0]) * (Y[..., 3] > 0))


def test_only_false_alarms_and_a_list_without_a_trained_class_get_notes(tmp_path: Path) -> None:
    write_export(tmp_path, X, np.zeros_like(Y))
    (tmp_path / "classes.txt").write_text("Red\ngreen")
    notes = " ".join(read(tmp_path).notes)
    assert "only on false alarms" in notes
    assert "classes.txt lacks 'blue', which the model trains" in notes


def boxes_of(data: Dataset) -> list[list[list[float]]]:
    return [labeled(target).round(3).astype(float).round(3).tolist() for target in data.y]


def one_picture(root: Path, text: str, names: str = "names: [red, green, blue, helmet]") -> Path:
    write_export(root, X[:1], Y[:1], names="")
    (root / "labels/000.txt").write_text(text)
    (root / "data.yaml").write_text(names)
    return root


@pytest.mark.parametrize(
    ("text", "more"),
    [
        ("0 .4 .3 .6 .3 .6 .7 .5 .6", ""),
        ("0 .5 .5 .2 .4\n0 .5 .5 .2 .4", ""),
        ("3 .1 .1 .1 .1\n0 .5 .5 .2 .4", ""),
        ("0 .5 .5 .2 .4 .9 .9", "\nkpt_shape: [1, 2]"),
    ],
    ids=["polygon", "repeated", "unknown class", "keypoints"],
)
def test_rows_mean_what_they_mean_to_ultralytics(tmp_path: Path, text: str, more: str) -> None:
    data = read(one_picture(tmp_path, text, f"names: [red, green, blue, helmet]{more}"))
    assert boxes_of(data) == [[[0, 0.5, 0.5, 0.2, 0.4]]]
    assert ("ignored 1 boxes of classes that the model lacks: 'helmet'" in data.notes) == text.startswith("3")


def test_objects_beyond_a_targets_size_are_covered_and_so_are_no_background(tmp_path: Path) -> None:
    cells = [(column, row) for column in range(16) for row in range(5)]
    root = one_picture(tmp_path, "".join(f"0 {(x + 0.5) / 16} {(y + 0.5) / 16} .0625 .0625\n" for x, y in cells))
    Image.new("RGB", (32, 32), "white").save(root / "images/000.png")
    data = read(root)
    assert len(boxes_of(data)[0]) == 64
    assert int((data.x[0, ..., 0] == 114).sum()) == 16 * 4
    assert all(data.x[0, int(32 * y), int(32 * x), 0] == 255 for _, x, y, _, _ in boxes_of(data)[0])


def test_class_numbers_without_names_are_not_guessed(tmp_path: Path) -> None:
    root = write_export(tmp_path / "sets/yard", X, Y, names="")
    with pytest.raises(DataError, match=r"does not say what the class numbers .*classes\.txt"):
        read(root)
    (tmp_path / "sets/other.yaml").write_text("train: /yard/other/images\nnames: [red, green, blue]")
    with pytest.raises(DataError, match="does not say"):
        read(root)
    for file, text in (
        ("sets/any.yaml", "path: ../datasets/yard\n"),
        ("sets/any.yaml", "train: /a/yard/images\n"),
        ("yard.yaml", ""),
    ):
        (tmp_path / file).write_text(f"{text}names: [blue, green, red]")
        np.testing.assert_array_equal(read(root).y[..., 0], (2 - Y[..., 0]) * (Y[..., 3] > 0))
        (tmp_path / file).unlink()


def test_trained_class_with_a_number_that_no_export_would_give_it_needs_no_names(tmp_path: Path) -> None:
    root, card = one_picture(tmp_path, "2 .5 .5 .2 .4", ""), model("ssd", "blue").card
    assert boxes_of(load(DataConfig(path=root), card)) == [[[2, 0.5, 0.5, 0.2, 0.4]]]


def test_picture_without_a_label_file_is_a_background_only_as_part_of_an_export(tmp_path: Path) -> None:
    write_export(tmp_path, X[:4], Y[:4], "train/images", "train/labels")
    write_export(tmp_path, X[4:6], Y[4:6], "test/images", "test/labels")
    for name in ("train/labels/000.txt", "train/labels/001.txt", "test/labels/000.txt", "test/labels/001.txt"):
        (tmp_path / name).unlink()
    assert len(read(tmp_path)) == 2
    (tmp_path / "data.yaml").write_text(f"train: ../train/images\ntest: ../test/images\nnames: {list(NAMES)}")
    assert len(read(tmp_path)) == 4
    assert "took 2 pictures without a label file for backgrounds" in read(tmp_path).notes[0]
    os.utime(tmp_path / "train/images/000.png", (2**32, 2**32))
    assert len(read(tmp_path)) == 3


@pytest.mark.parametrize("splits", ["train: /content/x/images/a\nval: [images/b]", "train: a.txt\nval: b.txt"])
def test_yaml_file_decides_what_is_held_out(tmp_path: Path, splits: str) -> None:
    for name, part in (("a", slice(9)), ("b", slice(9, None))):
        write_export(tmp_path, X[part], Y[part], f"images/{name}", f"labels/{name}", "")
        (tmp_path / f"{name}.txt").write_text("\n".join(f"data/images/{name}/{n:03}.png" for n in range(len(X[part]))))
    (tmp_path / "data.yaml").write_text(f"{splits}\nnames: {list(NAMES)}")
    training, held_out = split(read(tmp_path), holdout=0.2, seed=0)
    assert (training.x.tolist(), held_out.x.tolist()) == (X[:9].tolist(), X[9:].tolist())


@pytest.mark.parametrize(
    ("fit", "box", "rows"),
    [
        (Fit.PAD, [0.5, 0.375, 0.25, 0.25], (8, 16)),
        (Fit.CROP, [0.5, 0.25, 0.5, 0.5], (0, 16)),
        (None, [0.5, 0.25, 0.25, 0.5], (0, 16)),
    ],
)
def test_box_follows_its_object_however_the_picture_is_fitted(tmp_path: Path, fit: Fit, box: Any, rows: Any) -> None:
    root, card = one_picture(tmp_path, "0 .5 .25 .25 .5"), model().card
    picture = np.zeros((64, 128, 3), np.uint8)
    picture[:32, 48:80] = 255
    Image.fromarray(picture).save(root / "images/000.png")
    data = load(DataConfig(path=root), replace(card, inputs=(replace(card.inputs[0], fit=fit),)))
    assert boxes_of(data) == [[[0, *box]]]
    assert np.flatnonzero(data.x[0, :, 16, 0] > 127).tolist() == list(range(*rows))
    assert (data.x[0, :8] == 114).all() == (fit is Fit.PAD)


@pytest.mark.parametrize(
    ("text", "count"), [("", 11), ("nc: 3\ntrain: elsewhere", 11), ("train: images", 12), ("nc: 3", 12)]
)
def test_list_of_names_makes_no_backgrounds(export: Path, text: str, count: int) -> None:
    (export / "labels/003.txt").unlink()
    (export / "data.yaml").write_text(f"{text}\nnames: {list(NAMES)}")
    assert len(read(export)) == count


@pytest.mark.parametrize("pattern", ["annotations/{:03}.txt", "masks/{:03}.png"])
def test_other_labels_beside_yolos_are_ignored(export: Path, pattern: str) -> None:
    (export / pattern).parent.mkdir()
    for number in range(len(X)):
        (export / pattern.format(number)).write_text("1,1,3,3,1,1,0,0")
    data = read(export)
    assert data.y.tolist() == Y.tolist()
    assert data.notes == (f"ignored 12 files of other formats, such as {pattern.format(0)}",)


def test_pictures_of_masks_are_no_masks(tmp_path: Path) -> None:
    assert len(read(write_export(tmp_path, X, Y, "images/mask", "labels/mask"))) == len(X)


@pytest.mark.parametrize("validation", ["valid", "renamed"])
def test_pictures_outside_the_yaml_files_splits_are_no_data(tmp_path: Path, validation: str) -> None:
    for name, part in (("train", slice(6)), ("valid", slice(6, 9)), ("runs/predict", slice(9, 12))):
        write_export(tmp_path, X[part], Y[part], f"{name}/images", f"{name}/labels", "classes.txt")
    min((tmp_path / "runs/predict/labels").iterdir()).unlink()
    (tmp_path / "data.yaml").write_text(f"train: train/images\nval: {validation}/images\nnames: {list(NAMES)}")
    data = read(tmp_path)
    assert list(map(len, split(data, holdout=0.2, seed=0))) == [6, 3]
    (note,) = data.notes
    assert "ignored 3 pictures that are in none of the YAML file's splits" in note


def test_labels_in_another_format_are_named(tmp_path: Path) -> None:
    Image.fromarray(X[0]).save(tmp_path / "0.png")
    (tmp_path / "annotations.xml").write_text("<annotations/>")
    with pytest.raises(DataError, match=r"annotations\.xml.*Export the labels as YOLO"):
        read(tmp_path)


def test_cvats_list_of_colors_is_no_label_file(export: Path) -> None:
    (export / "labelmap.txt").write_text("# label:color_rgb:parts:actions\n")
    assert read(export).notes == ()
