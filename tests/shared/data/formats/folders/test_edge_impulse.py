"""Covers Edge Impulse's exports of boxes, and the cropped pictures and labeled cells of a FOMO."""

import json
import shutil
from dataclasses import replace

import numpy as np
import pytest
from fleetfed_testing.box_exports import write_export, write_impulse_export
from fleetfed_testing.object_detectors import NAMES, model, squares
from PIL import ExifTags, Image

from fleetfed.shared.data import sources
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import load, split
from fleetfed.shared.data.formats.registry import is_single_source
from fleetfed.shared.errors import DataError
from fleetfed.shared.model.scoring.detections import labeled

X, Y = squares(12)
BOXES, INFO = "bounding_boxes.labels", "info.labels"


def read(path, family="ssd"):
    return load(DataConfig(path=path), model(family, *NAMES).card)


def pairs(x, y):
    return sorted(
        (picture.tobytes(), sorted(labeled(rows).round(3).tolist())) for picture, rows in zip(x, y, strict=True)
    )


def edit(path, change):
    content = json.loads(path.read_text())
    change(content)
    path.write_text(json.dumps(content))


@pytest.mark.long_cases
@pytest.mark.parametrize("files", [(BOXES,), (INFO,), (BOXES, INFO)])
@pytest.mark.parametrize("family", ["ssd", "fomo"])
def test_each_list_gives_all_boxes_and_the_false_alarms(tmp_path, files, family) -> None:
    data = read(write_impulse_export(tmp_path, X, Y, files), family)
    assert pairs(data.x, data.y) == pairs(X, Y)
    assert is_single_source(tmp_path)


@pytest.mark.parametrize("in_lines", [False, True])
def test_whole_export_with_two_splits_is_one_source(tmp_path, in_lines) -> None:
    files = []
    for name, part in (("training", slice(8)), ("testing", slice(8, None))):
        write_impulse_export(tmp_path / name, X[part], Y[part], (INFO,))
        listed = json.loads((tmp_path / name / INFO).read_text())["files"]
        files += [entry | {"path": f"{name}\\{entry['path']}"} for entry in listed]
    assert is_single_source(tmp_path)
    (tmp_path / "testing" / INFO).unlink()
    lines = ['{"__ndjson":true,"version":1}', *(json.dumps({"__key": "files", "__item": entry}) for entry in files)]
    (tmp_path / INFO).write_text("\n".join(lines) if in_lines else json.dumps({"version": 1, "files": files}))
    data = read(tmp_path)
    assert pairs(data.x, data.y) == pairs(X, Y)
    _, held_out = split(data, holdout=0.2, seed=0)
    assert pairs(held_out.x, held_out.y) == pairs(X[8:], Y[8:])


def test_list_without_any_box_gives_false_alarms(tmp_path) -> None:
    write_impulse_export(tmp_path, X, 0 * Y, (INFO,))
    assert len(read(tmp_path)) == len(X)


def test_unlisted_picture_is_skipped_and_a_path_outside_is_not_read(tmp_path) -> None:
    root = write_impulse_export(tmp_path / "export", X, Y)
    shutil.copy(root / "000.png", tmp_path)
    edit(root / BOXES, lambda content: content["boundingBoxes"].update({"../000.png": []}))
    edit(root / BOXES, lambda content: content["boundingBoxes"].pop("000.png"))
    data = read(root)
    assert pairs(data.x, data.y) == pairs(X[1:], Y[1:])
    assert all(part in " ".join(data.notes) for part in ("skipped 1 pictures", "1 listed pictures that are missing"))


def test_relabeling_one_picture_changes_only_its_fingerprint(tmp_path) -> None:
    write_impulse_export(tmp_path, X, Y)
    before = sources.read_fingerprints(DataConfig(path=tmp_path), tmp_path)
    box = {"label": "red", "x": 1, "y": 1, "width": 3, "height": 3}
    edit(tmp_path / BOXES, lambda content: content["boundingBoxes"]["003.png"].append(box))
    assert len(np.setdiff1d(sources.read_fingerprints(DataConfig(path=tmp_path), tmp_path), before)) == 1


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"x": "8"}, "expected a label and the numbers"),
        ({"width": float("nan")}, "expected a label and the numbers"),
        ({"width": 0.25}, "smaller than a pixel"),
        ({"x": 300}, "not within the picture of 32 x 32"),
        ({"label": "cat"}, "'cat' is not one of the model's classes"),
    ],
)
def test_bad_box_names_its_list_and_its_picture(tmp_path, change, message) -> None:
    write_impulse_export(tmp_path, X[:1], Y[:1])
    box = {"label": "red", "x": 8, "y": 8, "width": 8, "height": 8} | change
    edit(tmp_path / BOXES, lambda content: content["boundingBoxes"].update({"000.png": [box]}))
    with pytest.raises(DataError, match=f"{BOXES}: 000.png: .*{message}"):
        read(tmp_path)


@pytest.mark.parametrize(
    "text", ["", "[]", '{"version": 1}', '{"version": 2, "boundingBoxes": {}}', "[" * 100_000], ids=len
)
def test_corrupt_list_is_rejected_by_name(tmp_path, text) -> None:
    (write_impulse_export(tmp_path, X, Y) / BOXES).write_text(text)
    with pytest.raises(DataError, match=f"{BOXES} is not in Edge Impulse's format"):
        read(tmp_path)


def test_lists_that_disagree_are_rejected(tmp_path) -> None:
    x, y = X[Y[:, 0, 3] > 0], Y[Y[:, 0, 3] > 0]
    write_impulse_export(tmp_path, x, 0 * y, (INFO,))
    with pytest.raises(DataError, match="has different boxes in"):
        read(write_impulse_export(tmp_path, x, y))


def test_model_without_names_asks_for_its_label_file(tmp_path) -> None:
    card = model().card
    unnamed = replace(card, outputs=(replace(card.output, objects=replace(card.objects, names=())),))
    with pytest.raises(DataError, match="--label-file"):
        load(DataConfig(path=write_impulse_export(tmp_path, X, Y)), unnamed)


@pytest.mark.long_cases
@pytest.mark.parametrize("write", [write_export, write_impulse_export])
@pytest.mark.parametrize(("scale", "is_sideways"), [(1, False), (1, True), (40, False), (40, True)])
def test_fomo_gets_the_central_square_and_the_boxes_in_it(tmp_path, write, scale, is_sideways) -> None:
    picture = np.zeros((32, 64, 3), np.uint8)
    picture[8:16, 16:24, 0] = picture[:8, :8, 1] = 255
    picture = picture.repeat(scale, 0).repeat(scale, 1)
    write(tmp_path, [picture], np.array([[[0, 20 / 64, 12 / 32, 1 / 8, 1 / 4], [1, 4 / 64, 4 / 32, 1 / 8, 1 / 4]]]))
    if is_sideways:
        tags = Image.Exif()
        tags[ExifTags.Base.Orientation] = 6
        Image.fromarray(np.rot90(picture)).save(next(tmp_path.rglob("*.png")), exif=tags)
    data = read(tmp_path, "fomo")
    assert labeled(data.y[0]).tolist() == [[0, 0.125, 0.375, 0.25, 0.25]]
    assert data.x[0, 9:15, 1:7, 0].min() == 255
    assert not data.x[0, :, 9:].any()
    assert not data.x[0, ..., 1].any()
    assert any("ignored 1 boxes outside" in note for note in data.notes)


@pytest.mark.parametrize("one_hot", [False, True])
def test_class_for_each_cell_becomes_one_box_for_each_group(tmp_path, one_hot) -> None:
    cells = np.zeros((2, 4, 4), int)
    cells[0, 0, :2], cells[0, 3, 2] = 1, 3
    np.savez(tmp_path / "cells.npz", x=X[:2], y=np.eye(4)[cells] if one_hot else cells)
    y = read(tmp_path / "cells.npz", "fomo").y
    assert labeled(y[0]).tolist() == [[0, 0.25, 0.125, 0.5, 0.25], [2, 0.625, 0.875, 0.25, 0.25]]
    assert not y[1].any()


@pytest.mark.parametrize(("label", "message"), [(4, "0 for the background or a class from 1 to 3"), (1, "like a mask")])
def test_cells_that_are_not_centers_of_known_classes_are_rejected(tmp_path, label, message) -> None:
    np.savez(tmp_path / "cells.npz", x=X[:2], y=np.full((2, 4, 4), label))
    with pytest.raises(DataError, match=message):
        read(tmp_path / "cells.npz", "fomo")
