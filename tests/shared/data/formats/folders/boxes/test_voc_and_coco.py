"""Covers Pascal VOC's XML files and COCO's JSON files, which give the same boxes as YOLO's."""

import json
import re

import numpy as np
import pytest
from fleetfed_testing.object_detectors import NAMES, model, squares

from fleetfed.sdk.data import datasets
from fleetfed.shared.data import sources
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import load, split
from fleetfed.shared.errors import DataError
from fleetfed.shared.model.scoring.detections import labeled
from tests.shared.data.examples import write_image

X, Y = squares(8)


def read(path):
    return load(DataConfig(path=path), model("ssd", *NAMES).card)


def pixel_boxes(target, side):
    for label, x, y, width, height in (labeled(target) * (1, side, side, side, side)).tolist():
        yield int(label), x - width / 2, y - height / 2, width, height


def write_voc(root, pictures=".", labels=".", side=32):
    (root / labels).mkdir(parents=True, exist_ok=True)
    for number, (picture, target) in enumerate(zip(X, Y, strict=True)):
        write_image(root / pictures / f"{number}.png", picture)
        objects = "".join(
            f"<object><name>{NAMES[label]}</name><bndbox><xmin>{x}</xmin><ymin>{y}</ymin><xmax>{x + width}</xmax>"
            f"<ymax>{y + height}</ymax></bndbox></object>"
            for label, x, y, width, height in pixel_boxes(target, side or 32)
        )
        size = f"<size><width>{side}</width><height>{side}</height></size>"
        (root / labels / f"{number}.xml").write_text(f'<?xml version="1.0"?><annotation>{size}{objects}</annotation>')
    return root


def write_coco(file, pictures, rows):
    images, annotations = [], []
    for number, row in enumerate(rows):
        write_image(pictures / f"{number}.png", X[row])
        images.append({"id": row, "file_name": f"{number}.png", "width": 32, "height": 32})
        annotations += [
            {"image_id": row, "category_id": 9 - label, "bbox": box} for label, *box in pixel_boxes(Y[row], 32)
        ]
    annotations.append({"image_id": rows[0], "category_id": 9, "bbox": [0, 0, 9, 9], "iscrowd": 1})
    categories = [{"id": 9 - label, "name": name} for label, name in enumerate(NAMES)]
    file.parent.mkdir(exist_ok=True)
    file.write_text(json.dumps({"images": images, "annotations": annotations, "categories": categories}))


@pytest.mark.parametrize(
    ("layout", "side"), [((".", "."), 32), (("JPEGImages", "Annotations"), 320), (("images", "annotations"), 0)]
)
def test_voc_gives_all_boxes_in_the_size_in_which_they_were_drawn(tmp_path, layout, side):
    root = write_voc(tmp_path / "door", *layout, side)
    data = read(root)
    np.testing.assert_allclose(data.y, Y, atol=1e-6)
    assert datasets.paths_of(root) == datasets.paths_of(tmp_path) == {"door": root}
    np.testing.assert_array_equal(data.all_origins, sources.read_fingerprints(DataConfig(), root))


def test_voc_image_sets_are_its_splits(tmp_path):
    write_voc(tmp_path, "JPEGImages", "Annotations")
    (tmp_path / "ImageSets/Main").mkdir(parents=True)
    (tmp_path / "ImageSets/Main/val.txt").write_text("6\r\n7\r\n")
    assert split(read(tmp_path), holdout=0.2, seed=0)[1].x.tolist() == X[6:].tolist()


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('<!DOCTYPE a [<!ENTITY e SYSTEM "0.xml">]><annotation>&e;</annotation>', "DOCTYPE"),
        ("<annotation>&e;</annotation>", "undefined entity"),
        ("<annotation><object><name>red</name></object></annotation>", "no bndbox/xmin"),
        ("<annotations/>", "expected <annotation>"),
        ("<annotation><obj", "Pascal VOC's format"),
    ],
)
def test_bad_xml_costs_only_its_picture_and_expands_no_entity(tmp_path, text, message):
    (write_voc(tmp_path) / "3.xml").write_text(text)
    data = read(tmp_path)
    assert len(data) == 7
    assert all(part in data.notes[0] for part in ("3.xml", message))


@pytest.mark.parametrize(("directory", "pictures"), [("{}", 1), ("{}s", 1), ("all-{}", 3)])
def test_classes_directory_with_xml_files_stays_a_class(tmp_path, directory, pictures):
    for name in NAMES[:2]:
        for number in range(pictures):
            write_image(tmp_path / directory.format(name) / f"{number}.png", X[0])
        box = "<bndbox><xmin>1</xmin><ymin>1</ymin><xmax>9</xmax><ymax>9</ymax></bndbox>"
        text = f"<annotation><object><name>{name}</name>{box}</object></annotation>"
        (tmp_path / directory.format(name) / "0.xml").write_text(text)
    assert list(datasets.paths_of(tmp_path).values()) == [tmp_path]
    assert len(sources.read_fingerprints(DataConfig(), tmp_path)) == 2 * pictures


def test_few_boxes_count_in_a_cameras_directory_but_not_among_classes(tmp_path):
    camera = write_voc(tmp_path / "camera")
    for number in range(2, 8):
        (camera / f"{number}.xml").unlink()
    np.testing.assert_array_equal(read(camera).all_origins, sources.read_fingerprints(DataConfig(), camera))
    write_coco(tmp_path / "other/boxes.json", tmp_path / "other", range(1))
    assert len(sources.read_fingerprints(DataConfig(), tmp_path)) == 9


def test_masks_of_a_voc_export_are_not_its_pictures(tmp_path):
    write_image(write_voc(tmp_path, "JPEGImages", "Annotations") / "SegmentationClass/0.png", X[0])
    np.testing.assert_allclose(read(tmp_path).y, Y, atol=1e-6)


def test_cocos_ids_may_be_numbers_in_one_list_and_text_in_another(tmp_path):
    write_coco(file := tmp_path / "result.json", tmp_path, range(8))
    file.write_text(re.sub(r'(_id": )(\d+)', r'\1"\2"', file.read_text()))
    np.testing.assert_allclose(read(tmp_path).y, Y, atol=1e-6)


@pytest.mark.parametrize(
    ("file", "pictures"),
    [("{}/_annotations.coco.json", "{}"), ("annotations/instances_{}2017.json", "{}2017"), ("{}.json", "images/{}")],
)
def test_coco_gives_all_boxes_and_its_splits(tmp_path, file, pictures):
    for name, rows in (("train", range(6)), ("val", range(6, 8))):
        write_coco(tmp_path / file.format(name), tmp_path / pictures.format(name), rows)
    training, held_out = split(read(tmp_path), holdout=0.2, seed=0)
    np.testing.assert_allclose(training.y, Y[:6], atol=1e-6)
    np.testing.assert_allclose(held_out.y, Y[6:], atol=1e-6)
    assert list(datasets.paths_of(tmp_path).values()) == [tmp_path]


def test_torn_coco_file_is_rejected_by_name(tmp_path):
    write_coco(file := tmp_path / "result.json", tmp_path / "images", range(8))
    file.write_text(file.read_text()[:-9])
    with pytest.raises(DataError, match=r"result\.json is not in COCO's format"):
        read(tmp_path)


def test_missing_picture_lends_no_boxes_to_its_namesake_in_another_split(tmp_path):
    write_coco(tmp_path / "train/_annotations.coco.json", tmp_path / "train", range(2))
    write_coco(tmp_path / "valid/_annotations.coco.json", tmp_path / "valid", range(2, 4))
    (tmp_path / "valid/1.png").unlink()
    np.testing.assert_allclose(read(tmp_path).y, Y[:3], atol=1e-6)
