"""A source above its size limit keeps the newest examples of each class."""

import json
import os
from dataclasses import replace

import numpy as np
import pytest
from fleetfed_testing.small_models import with_output

from fleetfed.shared.data.class_shares import Shares, quotas
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import load
from fleetfed.shared.data.formats import array_files
from fleetfed.shared.model.card import Task
from tests.shared.data.examples import card, write_image
from tests.shared.data.formats.folders.test_media import write_wav

NAMES = "a", "b", "c"
MODEL = card(shape=(2,), class_names=NAMES)
Y = np.repeat([0, 1, 2], [2, 120, 60])
X = np.c_[np.arange(len(Y)), Y].astype(np.float32)
LIMIT = DataConfig(max_examples=30)


def batches():
    for start in range(0, len(Y), 7):
        yield X[start : start + 7], Y[start : start + 7]


def npz(directory, x=X, y=Y):
    np.savez_compressed(directory / "d.npz", x=x, y=y)
    return {"path": directory / "d.npz"}


def npy(directory):
    np.save(directory / "x.npy", X)
    np.save(directory / "y.npy", Y)
    return {"path": directory / "x.npy", "labels": directory / "y.npy"}


def csv(directory):
    (directory / "d.csv").write_text("p0,p1,label\n" + "".join(f"{a},{b},{NAMES[int(b)]}\n" for a, b in X))
    return {"path": directory / "d.csv"}


def rows():
    return [{"p0": a, "p1": b, "label": NAMES[int(b)]} for a, b in X.tolist()]


def json_lines(directory):
    (directory / "d.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows()))
    return {"path": directory / "d.jsonl"}


def parquet(directory):
    pytest.importorskip("pyarrow.parquet").write_table(
        pytest.importorskip("pyarrow").Table.from_pylist(rows()), directory / "d.parquet", row_group_size=50
    )
    return {"path": directory / "d.parquet"}


SOURCES = {
    "npz": npz,
    "names": lambda directory: npz(directory, y=np.array(NAMES)[Y]),
    "one-hot columns": lambda directory: npz(directory, np.asfortranarray(X), np.asfortranarray(np.eye(3)[Y])),
    "npy": npy,
    "csv": csv,
    "json lines": json_lines,
    "parquet": parquet,
    "function": lambda _: {"function": f"{__name__}:batches"},
}


def check_newest_of_each_class(numbers, y):
    assert len(y) == 30
    assert np.abs(np.bincount(y) - [1, 19, 10]).max() <= 1
    assert list(numbers) == sorted(numbers)
    for label in range(3):
        assert list(numbers[y == label]) == list(np.flatnonzero(label == Y)[-sum(y == label) :])


@pytest.mark.parametrize("source", SOURCES.values(), ids=SOURCES)
def test_sorted_source_keeps_each_class_with_its_share(tmp_path, monkeypatch, source):
    monkeypatch.setattr(array_files, "_LABEL_PAGE_BYTES", 800)
    data = load(replace(LIMIT, **source(tmp_path)), MODEL)
    check_newest_of_each_class(data.x[:, 0], data.y)
    assert data.notes[0].startswith("only the newest 30 examples")


def test_arrays_in_memory_keep_each_class_and_are_not_changed():
    x = X.copy()
    data = load(LIMIT, MODEL, arrays=(x, Y))
    check_newest_of_each_class(data.x[:, 0], data.y)
    assert (x == X).all()


def test_several_labels_keep_each_class():
    data = load(LIMIT, with_output(MODEL, task=Task.MULTI_LABEL), arrays=(X, np.eye(3)[Y]))
    check_newest_of_each_class(data.x[:, 0], data.y.argmax(axis=1))


def test_regression_keeps_the_newest_examples(tmp_path):
    model = with_output(card(shape=(2,)), task=Task.REGRESSION, classes=0, shape=(1,))
    assert load(replace(LIMIT, **npz(tmp_path)), model).x.tolist() == X[-30:].tolist()


def test_pictures_that_were_copied_class_by_class_keep_each_class(tmp_path):
    for number, label in enumerate(Y):
        write_image(path := tmp_path / f"{NAMES[label]}/{number}.png", np.full((2, 2), number, np.uint8))
        os.utime(path, (number, number))
    data = load(replace(LIMIT, path=tmp_path), card(class_names=NAMES))
    check_newest_of_each_class(data.x[:, 0, 0, 0], data.y)


def test_one_long_recording_leaves_room_for_the_other_classes(tmp_path):
    for label, name in enumerate(NAMES):
        write_wav(path := tmp_path / f"{name}/all.wav", np.flatnonzero(label == Y).repeat(4))
        os.utime(path, (label, label))
    data = load(replace(LIMIT, path=tmp_path), card(shape=(4,), class_names=NAMES))
    check_newest_of_each_class(data.x[:, 0] * 32768, data.y)


def test_quotas_use_the_limit_and_leave_out_no_class():
    rng = np.random.default_rng(0)
    for _ in range(200):
        available = dict(enumerate(rng.geometric(0.05, rng.integers(1, 9)).tolist()))
        limit = int(rng.integers(0, 100))
        result = quotas(available, limit, {0: int(rng.integers(0, 500))})
        assert sum(result.values()) == min(limit, sum(available.values()))
        assert all(int(limit >= len(available)) <= result[key] <= count for key, count in available.items())


def test_with_more_classes_than_room_the_newest_examples_stay():
    assert Shares().choose(np.arange(10.0), 10, 3).tolist() == [7, 8, 9]
