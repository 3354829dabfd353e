"""Covers the splits, copies and classes of a classifier's exports."""

import json
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

from fleetfed.models import zoo
from fleetfed.sdk.data import datasets
from fleetfed.sdk.data.additions import Additions
from fleetfed.sdk.data.sources import partition
from fleetfed.shared.data import sources
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import declared_part, load, split
from fleetfed.shared.data.splitting.places import PLACE_DTYPE, PLACES_ARRAY_NAME, have_splits_or_copies
from fleetfed.shared.errors import ConfigError, DataError
from tests.shared.data.examples import card, write_image
from tests.shared.data.formats.folders.test_media import write_wav

NAMES = ("bolt", "nut")
CARD = card(classes=2, class_names=NAMES)


def write(root, pattern, numbers, **fields):
    """Each picture's pixels are its number, and its class is that number's parity."""
    for number in numbers:
        path = root / pattern.format(label=NAMES[number % 2], number=number, **fields)
        write_image(path, np.full((2, 2), number, np.uint8))


def numbers(data):
    found = data.x[:, 0, 0, 0]
    assert (found % 2).tolist() == data.y.tolist()
    return sorted(found.tolist())


def sides(path, holdout=0.2, **settings):
    return [numbers(side) for side in split(load(DataConfig(path=path, **settings), CARD), holdout=holdout, seed=0)]


@pytest.mark.parametrize(
    ("pattern", "splits"),
    [
        ("{split}/{label}/{number}.png", ("train", "val", "test")),
        ("{split}/{label}/{number}.png", ("Training_Set", "Validation_Set", "Test_Set")),
        ("data/{split}/{label}/{number}.png", ("train", "valid", "test")),
        ("{label}/{split}/{number}.png", ("train", "val", "test")),
        ("{split}/{label}.{number}.png", ("training", "testing", "testing")),
        ("{split}/{label}.class/{number}.png", ("train", "test", "test")),
        ("{split}/{split}/{label}/{number}.png", ("training_set", "test_set", "test_set")),
        ("{split}/{split}/{label}.{number}.png", ("seg_train", "seg_test", "seg_test")),
        ("{split}/{label}/{number}.png", ("train_images", "eval", "test1")),
        ("{label}/{split}/day1/{number}.png", ("train", "test", "test")),
    ],
)
def test_training_split_trains_and_the_others_are_held_out(tmp_path, pattern, splits):
    for name, part in zip(splits, (range(8), range(8, 10), range(10, 12)), strict=True):
        write(tmp_path, pattern, part, split=name)
    assert sides(tmp_path) == [list(range(8)), list(range(8, 12))]
    assert set(load(DataConfig(path=tmp_path)).names) == set(NAMES)
    assert sides(tmp_path, holdout=0) == [list(range(8)), []]
    assert numbers(declared_part(load(DataConfig(path=tmp_path), CARD), held_out=True)) == list(range(8, 12))


def test_train_alone_is_a_class_and_pictures_beside_splits_are_counted(tmp_path):
    for name in ("train", "car"):
        write(tmp_path / "vehicles" / name, "{number}.png", range(2))
    assert set(load(DataConfig(path=tmp_path / "vehicles")).names) == {"train", "car"}
    for name, part in (("train", range(4)), ("test", range(4, 6)), ("figures", range(6, 8))):
        write(tmp_path / "parts" / name, "{label}/{number}.png", part)
    assert sides(tmp_path / "parts") == [[0, 1, 2, 3], [4, 5]]
    assert "ignored 2 files that are in no split" in load(DataConfig(path=tmp_path / "parts"), CARD).notes[0]


def test_each_side_keeps_its_share_of_the_memory(tmp_path):
    write(tmp_path, "val/{label}/{number}.png", range(10))
    write(tmp_path, "train/{label}/{number}.png", range(10, 50))
    assert list(map(len, sides(tmp_path, max_examples=24))) == [18, 6]


def test_clips_keep_the_split_of_their_recording(tmp_path):
    for number, name in enumerate(("train/bolt", "train/nut", "test/bolt", "test/nut")):
        write_wav(tmp_path / name / "0.wav", np.full(40, 1000 * (number + 1)))
    data = load(DataConfig(path=tmp_path), card(classes=2, class_names=NAMES, shape=(10,)))
    training, held_out = split(data, holdout=0.2, seed=0)
    assert (len(training), len(held_out)) == (8, 8)
    assert training.x.max() < held_out.x.min()


def test_simulation_validates_on_the_held_out_splits_also_after_additions(tmp_path):
    write(tmp_path, "train/{label}/{number}.png", range(40))
    write(tmp_path, "val/{label}/{number}.png", range(40, 44))
    parts = datasets.load(str(tmp_path), datasets.PartitionConfig(devices=2, scheme="iid"), CARD)
    assert numbers(parts.validation) == list(range(40, 44))
    write(tmp_path, "train/{label}/{number}.png", range(50, 70))
    write(tmp_path, "val/{label}/{number}.png", [44])
    additions = Additions(parts.validation, np.random.default_rng(0))
    devices = additions.divide(datasets.read_whole(tmp_path, CARD, DataConfig(), []), parts.devices)
    assert (numbers(additions.validation(has_all_sources=True)), sum(map(len, devices))) == (list(range(40, 45)), 60)


def test_places_from_before_splits_still_load(tmp_path):
    places = np.ones(4, PLACE_DTYPE.descr[:-1])
    np.savez(tmp_path / "d.npz", x=np.zeros((4, 2, 2)), y=np.zeros(4), **{PLACES_ARRAY_NAME: places})
    assert load(DataConfig(path=tmp_path / "d.npz"), CARD).places.tolist() == [(1, 1, 1, 1, True, False)] * 4


def write_copies(root, parts, copies=3, name="{number}"):
    for copy in range(copies):
        write(root, f"{{label}}/{name}_jpg.rf.{{number:016x}}{copy:016x}.png", parts)


def test_copies_of_a_picture_count_as_one_example(tmp_path):
    write_copies(tmp_path, range(20))
    training, held_out = sides(tmp_path)
    assert sorted(training + held_out) == list(range(20))
    assert len(sources.read_fingerprints(DataConfig(), tmp_path)) == 20


def test_picture_with_a_copy_in_training_is_not_held_out(tmp_path):
    write_copies(tmp_path / "train", range(6), 2)
    write_copies(tmp_path / "valid", range(5, 8), 1)
    assert sides(tmp_path) == [list(range(6)), [6, 7]]


def test_held_out_split_that_has_mostly_trained_is_drawn_again(tmp_path):
    write_copies(tmp_path / "train", range(40), 2)
    write_copies(tmp_path / "valid", range(30, 41), 2)
    training, held_out = sides(tmp_path)
    assert (sorted(training + held_out), len(held_out) > 3) == (list(range(41)), True)
    assert "splits are not used, because 20 of its 22" in load(DataConfig(path=tmp_path), CARD).notes[0]


@pytest.mark.parametrize(
    ("readme", "versions"),
    [("to create 3 versions of each source image:", 3), ("No image augmentation techniques were applied.", 1)],
)
def test_more_files_of_a_name_than_versions_are_different_pictures(tmp_path, readme, versions):
    (tmp_path / "README.roboflow.txt").write_text(readme)
    write_copies(tmp_path / "train", range(4), versions, "frame")
    write_copies(tmp_path / "train", [6], versions)
    write_copies(tmp_path / "valid", range(4, 6), 1, "frame")
    assert sides(tmp_path) == [sorted([*range(4)] * versions + [6]), [4, 5]]


def test_uploads_that_share_a_name_all_stay_on_one_side(tmp_path):
    (tmp_path / "README.roboflow.txt").write_text("No image augmentation techniques were applied.")
    for start in range(0, 40, 4):
        write_copies(tmp_path, range(start, start + 4), 1, f"frame{start}")
    training, held_out = sides(tmp_path)
    assert sorted(training + held_out) == list(range(40))
    assert held_out
    assert all(number ^ 2 in held_out for number in held_out)


def test_edge_impulses_list_gives_the_classes_and_the_splits(tmp_path):
    write(tmp_path, "{number}.png", range(7))
    files = [
        {
            "path": f"{n}.png",
            "category": "testing" if n > 3 else "training",
            "label": {"type": "label", "label": NAMES[n % 2]},
        }
        for n in range(6)
    ]
    files.append({"path": "6.png", "category": "training", "label": {"type": "unlabeled"}})
    (tmp_path / "info.labels").write_text(json.dumps({"version": 1, "files": files}))
    assert sides(tmp_path) == [[0, 1, 2, 3], [4, 5]]
    assert "skipped 1 files without a class" in load(DataConfig(path=tmp_path), CARD).notes[0]


def test_untrained_model_is_named_after_the_classes_and_not_the_splits(tmp_path):
    for name in ("train", "val"):
        write(tmp_path, name + "/{label}/{number}.png", range(2))
    model = zoo.load("digits", 1)
    two = replace(model.card, outputs=(replace(model.card.output, shape=(2,), classes=2),))
    assert datasets.complete_card(model.data, two, str(tmp_path), None).class_names == NAMES


@pytest.mark.parametrize(
    ("pattern", "is_one"),
    [
        ("{split}/{label}/{number}.png", True),
        ("{label}/{split}/{number}.png", True),
        ("kitchen/{split}/{label}/{number}.png", False),
        ("kitchen/{split}/{label}.{number}.png", False),
    ],
)
def test_device_has_splits_and_classes_of_its_own(tmp_path, pattern, is_one):
    for name in ("training", "test_set"):
        write(tmp_path, pattern, range(4), split=name)
    assert list(datasets.paths_of(tmp_path).values()) == [tmp_path if is_one else tmp_path / "kitchen"]


def test_directories_that_may_be_splits_are_classes_only_if_the_model_says_so(tmp_path):
    for name in ("train", "holdout"):
        write(tmp_path, name + "/{label}/{number}.png", range(2))
    for reading in (lambda: datasets.paths_of(tmp_path), lambda: load(DataConfig(path=tmp_path))):
        with pytest.raises(DataError, match="'train' and 'holdout' have the same subdirectories"):
            reading()
    assert len(load(DataConfig(path=tmp_path), card(classes=2, class_names=("train", "holdout")))) == 4


def test_classes_that_are_all_named_like_splits_stop_and_name_no_model(tmp_path):
    for name in ("train_set", "train_data"):
        write(tmp_path, name + "/{number}.png", range(2))
    with pytest.raises(DataError, match="named like splits"):
        load(DataConfig(path=tmp_path))
    assert not sources.name_classes(b"", card(classes=2), [tmp_path]).class_names


def test_held_out_files_that_share_a_name_are_unrelated_uploads(tmp_path):
    write_copies(tmp_path / "train", range(4))
    write_copies(tmp_path / "valid", range(4, 10), 1, "image")
    assert sides(tmp_path) == [list(range(4)), list(range(4, 10))]


@pytest.mark.parametrize(("name", "is_corrupt"), [("bolt", True), ("washer", False)])
def test_held_out_split_does_not_replace_an_unusable_training_split(tmp_path, name, is_corrupt):
    write(tmp_path, "val/{label}/{number}.png", range(8))
    write(tmp_path, f"train/{name}/0.png", [0])
    if is_corrupt:
        (tmp_path / f"train/{name}/0.png").write_text("torn")
    with pytest.raises(DataError, match="no usable example in its training split"):
        sides(tmp_path)


@pytest.mark.parametrize("scheme", ["dirichlet", "shards", "iid"])
def test_no_device_of_a_partition_trains_on_the_held_out_split(tmp_path, scheme):
    write(tmp_path, "train/{label}/{number}.png", range(20))
    write(tmp_path, "val/{label}/{number}.png", range(20, 80))
    parts = partition(tmp_path, devices=10, by=scheme, model=SimpleNamespace(card=CARD)).values()
    divided = [split(load(DataConfig(), CARD, arrays=part), holdout=0.2, seed=0) for part in parts]
    training, held_out = (sorted(n for data in side for n in numbers(data)) for side in zip(*divided, strict=True))
    assert (training, held_out) == (list(range(20)), list(range(20, 80)))
    assert all(set(own.y) == set(other.y) for own, other in divided)


def test_column_that_gives_a_device_only_held_out_pictures_is_rejected(tmp_path):
    write(tmp_path, "train/{label}/{number}.png", range(2))
    write(tmp_path, "val/{label}/{number}.png", range(2, 4))
    with pytest.raises(ConfigError, match="only held-out examples"):
        partition(tmp_path, by=list("abcd"), model=SimpleNamespace(card=CARD))


def test_places_show_splits_and_copies_but_a_short_recording_is_neither(tmp_path):
    def is_export(name, model_card):
        return have_splits_or_copies([load(DataConfig(path=tmp_path / name), model_card).places])

    for name, length in (("plain", 40), ("plain", 10), ("export/train", 40), ("export/test", 30)):
        write_wav(tmp_path / name / f"bolt/{length}.wav", np.full(length, 100 * length))
    sounds = card(classes=2, class_names=NAMES, shape=(10,))
    write_copies(tmp_path / "copies", range(4))
    assert [is_export("plain", sounds), is_export("export", sounds), is_export("copies", CARD)] == [False, True, True]


@pytest.mark.parametrize("pattern", ["train/{label}/{number}.png", "all/train/{label}/{number}.png"])
def test_held_out_split_without_classes_is_ignored(tmp_path, pattern):
    write(tmp_path, pattern, range(20))
    write(tmp_path, pattern.replace("train/{label}", "test"), range(20, 50))
    training, held_out = sides(tmp_path)
    assert (sorted(training + held_out), bool(held_out)) == (list(range(20)), True)
    data = load(DataConfig(path=tmp_path))
    assert set(data.names) == set(NAMES)
    assert "ignored 30 files of a held-out split that has no classes" in data.notes[0]


def test_classifier_is_told_that_an_export_has_boxes(tmp_path):
    for name in ("train", "valid"):
        write(tmp_path, name + "/images/{number}.png", range(2))
        (tmp_path / name / "labels").mkdir()
        (tmp_path / name / "labels/0.txt").write_text("0 .5 .5 .2 .2")
    with pytest.raises(DataError, match="with boxes, but the model is not an object detector"):
        sides(tmp_path)
