"""Pictures whose targets are in a table."""

from dataclasses import replace

import numpy as np
import pytest

from fleetfed.shared.data import sources
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import load, read_targets, split
from fleetfed.shared.data.formats.folders.listed_targets import ListedTargets
from fleetfed.shared.data.formats.folders.reader import FolderFormat
from fleetfed.shared.errors import DataError
from fleetfed.shared.model.card import Output, Task
from tests.shared.data.examples import card, write_image

STEERING = replace(card(), outputs=(Output(shape=(1,), task=Task.REGRESSION),))


@pytest.fixture
def root(tmp_path):
    for number in range(5):
        write_image(tmp_path / f"images/{number}.png", np.full((2, 2), number, np.uint8))
    return tmp_path


def pairs(data):
    return dict(zip(data.x[:, 0, 0, 0].tolist(), data.y.ravel().tolist(), strict=True))


@pytest.mark.parametrize(
    "text",
    [
        "file_name,angle\nimages/0.png,0.5\nimages/1.png,-2\n",
        "Drive of Monday\nAngle;picture\n0,5;0.png\n\n-2;1.png\n",
        "path\tangle\nC:\\run\\images\\0.png\t0.5\nC:\\run\\images\\1.png\t-2\n",
    ],
)
def test_table_as_people_save_it_gives_each_picture_its_number(root, text):
    (root / "log.csv").write_text(text)
    config = DataConfig(path=root, label="angle")
    data = load(config, STEERING)
    assert pairs(data) == {0: 0.5, 1: -2}
    assert "skipped 3 files that no table labels" in data.notes[0]
    assert read_targets(config).tolist() == [0.5, -2]
    np.testing.assert_array_equal(data.all_origins, sources.read_fingerprints(config, root))


def test_tables_named_after_splits_are_splits_and_may_name_classes(root):
    (root / "train.csv").write_text("image,label\n0.png,b\n1.png,a\n2.png,c\n")
    (root / "test.csv").write_text("image,label\n3.png,c\n")
    data = load(DataConfig(path=root), card(class_names=("a", "b", "c")))
    assert list(map(pairs, split(data, holdout=0.2, seed=0))) == [{0: 1, 1: 0, 2: 2}, {3: 2}]


def test_bad_row_costs_only_its_picture(root):
    (root / "log.csv").write_text("image,label\n0.png,1\n1.png,NA\n2.png,2\n3.png,3\n4.png,4\ngone.png,5\n")
    data = load(DataConfig(path=root), STEERING)
    assert (len(data), "1.png" in data.notes[0], "gone.png" in data.notes[1]) == (4, True, True)


@pytest.mark.parametrize(
    ("text", "message"),
    [("image,angle\n0.png,1\n", "no column 'label'"), ('image,label\n0.png,"1,019"\n', "`decimal`")],
)
def test_ambiguous_table_names_its_setting(root, text, message):
    (root / "log.csv").write_text(text)
    with pytest.raises(DataError, match=message):
        load(DataConfig(path=root), STEERING)


def test_index_beside_directories_of_classes_is_not_used(tmp_path):
    for number in range(2):
        write_image(tmp_path / f"{number}/{number}.png", np.full((2, 2), number, np.uint8))
    (tmp_path / "index.csv").write_text("file,label\n0.png,2\n")
    assert pairs(load(DataConfig(path=tmp_path), card())) == {0: 0, 1: 1}


def test_index_without_labels_leaves_the_classes_and_the_fingerprints_to_the_files(tmp_path):
    for number in range(2):
        write_image(tmp_path / f"b/{number}.png", np.full((2, 2), number, np.uint8))
    for directory in (tmp_path, tmp_path / "b"):
        (directory / "captures.csv").write_text("file,time\n0.png,7\n")
        origins = load(DataConfig(path=directory)).all_origins
        assert (len(origins), origins.tolist()) == (2, sources.read_fingerprints(DataConfig(), directory).tolist())
    assert pairs(load(DataConfig(path=tmp_path), card(class_names=("a", "b", "c")))) == {0: 1, 1: 1}
    with pytest.raises(DataError, match=r"If captures\.csv has the classes, name their column in data\.label"):
        load(DataConfig(path=tmp_path / "b"), card())


def test_column_of_splits_decides_what_is_held_out(root):
    (root / "log.csv").write_text("image,label,Split\n0.png,0,train\n1.png,1,val\n2.png,2,test\n3.png,0,\n")
    sides = split(load(DataConfig(path=root), card()), holdout=0.2, seed=0)
    assert list(map(pairs, sides)) == [{0: 0, 3: 0}, {1: 1, 2: 2}]


@pytest.mark.parametrize(("labels", "names"), [("none off NA rust -", {"none", "off", "rust"}), ("0 1 None", set())])
def test_word_for_a_gap_is_a_class_among_names(root, labels, names):
    rows = (f"{number}.png,{label}\n" for number, label in enumerate(labels.split()))
    (root / "log.csv").write_text("image,label\n" + "".join(rows))
    assert FolderFormat(ListedTargets).class_names(DataConfig(), root) == names


@pytest.mark.parametrize("fault", ["(0.30)", "0.30-", "n/a", "#DIV/0!"])
def test_numbers_are_read_alike_with_and_without_a_model(root, fault):
    labels = ["0.5", "\N{MINUS SIGN}0.25", fault, "1", "2"]
    rows = (f"{number}.png,{label}\n" for number, label in enumerate(labels))
    (root / "log.csv").write_text("image,label\n" + "".join(rows), encoding="utf-8")
    for model_card in (STEERING, None):
        data = load(DataConfig(path=root), model_card)
        assert (pairs(data), list(data.names), "2.png" in data.notes[0]) == ({0: 0.5, 1: -0.25, 3: 1, 4: 2}, [], True)
    assert not FolderFormat(ListedTargets).class_names(DataConfig(), root)
