"""Covers `data.py`: when it is read, and what the device says of it."""

from __future__ import annotations

import errno
import logging
import os
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from fleetfed_testing.small_models import with_output

from fleetfed.device.training.data import TrainingData
from fleetfed.models import zoo
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.errors import ConfigError, DataError, DataProblem
from fleetfed.shared.model.card import Input, Task

CARD = zoo.load_card("digits")
HEADER = "label," + ",".join(f"p{i}" for i in range(64)) + "\n"


def write(path: Path, examples: int, *, label: int = 3) -> None:
    path.write_text(HEADER + f"{label},{','.join(['0.5'] * 64)}\n" * examples)


def test_data_file_is_reloaded_only_when_it_changes(tmp_path: Path) -> None:
    path = tmp_path / "d.csv"
    data = TrainingData(DataConfig(path=path, holdout=0.5))
    write(path, 10)
    first = data.read(CARD)
    assert sum(map(len, first)) == 10
    assert data.read(CARD) is first
    write(path, 20)
    assert sum(map(len, data.read(CARD))) == 20


def test_emptied_or_deleted_data_file_raises_instead_of_using_the_cache(tmp_path: Path) -> None:
    path = tmp_path / "d.csv"
    data = TrainingData(DataConfig(path=path))
    write(path, 10)
    data.read(CARD)
    for spoil, says in ((lambda: path.write_text(""), "is empty"), (path.unlink, "No such file")):
        spoil()
        with pytest.raises(ConfigError, match=says) as caught:
            data.read(CARD)
        assert getattr(caught.value, "problem", None) is DataProblem.MISSING
    write(path, 4)
    assert sum(map(len, data.read(CARD))) == 4


@pytest.mark.parametrize("error", [OSError(errno.EIO, "Input/output error"), MemoryError()])
def test_an_error_that_passes_without_a_change_to_the_file_is_not_remembered(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    def fail(*_: object) -> None:
        raise error

    write(tmp_path / "d.csv", 10)
    data = TrainingData(DataConfig(path=tmp_path / "d.csv"))
    with monkeypatch.context() as broken:
        broken.setattr("fleetfed.shared.data.formats.registry.find", fail)
        with pytest.raises((ConfigError, MemoryError)):
            data.read(CARD)
    assert sum(map(len, data.read(CARD))) == 10


@pytest.mark.skipif(not os.geteuid(), reason="root may read any file")
def test_pictures_that_were_skipped_are_used_after_a_chmod(tmp_path: Path) -> None:
    image = pytest.importorskip("PIL.Image")
    (tmp_path / "3").mkdir()
    for number in range(10):
        image.new("L", (8, 8), number).save(tmp_path / "3" / f"{number}.png")
    (tmp_path / "3" / "0.png").chmod(0)
    data = TrainingData(DataConfig(path=tmp_path))
    assert sum(map(len, data.read(None))) == 9
    (tmp_path / "3" / "0.png").chmod(0o644)
    assert sum(map(len, data.read(None))) == 10


def test_describe_summarizes_the_data_and_warns_once_about_skipped_lines(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path = tmp_path / "d.csv"
    write(path, 10)
    with path.open("a") as file:
        file.write("3,0.5")
    data = TrainingData(DataConfig(path=path, holdout=0))
    with caplog.at_level(logging.WARNING):
        assert data.describe(CARD).splitlines() == [
            "10 training and 0 holdout examples of 8 x 8 x 1 values (float32)",
            "classes    3: 10 (examples of 1 of 10 classes)",
            "values     0.5 to 0.5; the model expects 0 to 1 (brightness)",
            "columns    'p0', 'p1', 'p2', 'p3', 'p4', 'p5' and 58 more",
            "note       line 12 is incomplete and was skipped",
        ]
        data.describe(CARD)
    assert [record.getMessage() for record in caplog.records] == ["data: line 12 is incomplete and was skipped"]


def test_describe_warns_when_column_order_cannot_be_checked(tmp_path: Path) -> None:
    (tmp_path / "d.csv").write_text("light,warmth,label\n0.1,0.2,1\n0.3,0.4,0\n")
    for columns, told in (((), True), (("warmth", "light"), False)):
        card = replace(CARD, inputs=(Input(shape=(2,), columns=columns),))
        assert ("--columns" in TrainingData(DataConfig(path=tmp_path / "d.csv")).describe(card)) is told


def test_describe_lists_class_names_without_a_model(tmp_path: Path) -> None:
    np.savez(tmp_path / "d.npz", x=np.ones((3, 2)), y=np.array(["walk", "rest", "walk"]))
    assert "classes    rest: 1, walk: 2\n" in TrainingData(DataConfig(path=tmp_path / "d.npz")).describe(None)


def test_describe_covers_regression_targets_and_multiple_inputs(tmp_path: Path) -> None:
    inputs = (Input(name="image", shape=(2, 2)), Input(name="place", shape=(1,), dtype="int32", range=(0, 9)))
    card = with_output(replace(CARD, inputs=inputs), task=Task.REGRESSION, classes=0, shape=(1,))
    np.savez(tmp_path / "d.npz", image=np.ones((3, 2, 2)), place=np.full(3, 2), y=np.array([1.5, -2, 7]))
    assert TrainingData(DataConfig(path=tmp_path / "d.npz")).describe(card).splitlines() == [
        "2 training and 1 holdout examples of 2 x 2 values (image, float64) and 1 values (place, int64)",
        "targets    -2 to 7, 1 for each example",
        "values     image: 1 to 1",
        "values     place: 2 to 2; the model expects 0 to 9",
    ]


def test_two_examples_are_split_and_a_single_one_is_too_few_unless_nothing_is_held_out() -> None:
    x, y = np.arange(8, dtype=np.float32).reshape(2, 4), np.array([0, 1])
    for seed in range(10):
        parts = TrainingData(DataConfig(holdout=0.1, seed=seed), arrays=(x, y)).read(None)
        assert list(map(len, parts)) == [1, 1]
    with pytest.raises(DataError, match="single example, but needs two") as caught:
        TrainingData(DataConfig(), arrays=(x[:1], y[:1])).read(None)
    assert caught.value.problem is DataProblem.TOO_FEW
    assert list(map(len, TrainingData(DataConfig(holdout=0), arrays=(x[:1], y[:1])).read(None))) == [1, 0]
