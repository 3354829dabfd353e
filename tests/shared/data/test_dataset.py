"""Loading a source as a whole, and splitting it into training and held-out examples."""

from __future__ import annotations

import tracemalloc
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing import pumps
from fleetfed_testing.real_datasets import real_dataset
from fleetfed_testing.small_models import with_output
from hypothesis import given, settings
from hypothesis import strategies as st

from fleetfed.device import Examples
from fleetfed.models import zoo
from fleetfed.shared.data import dataset, sources
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import Dataset, load, split
from fleetfed.shared.errors import DataError
from fleetfed.shared.model.card import Input, Task
from tests.shared.data.examples import X, Y, card, write_npz


@pytest.mark.parametrize(
    ("y", "read"),
    [
        (np.array([0.0, 1.0, 2.0]), [0, 1, 2]),
        (np.array([[0], [1], [2]]), [0, 1, 2]),
        (np.array([[0, 0, 1], [1, 0, 0], [0, 1, 0]]), [2, 0, 1]),
        (np.array([False, True, True]), [0, 1, 1]),
        (np.array(["climb", "Rest ", "walk"]), [2, 0, 1]),
        (np.array([b"2", b"rest", b"1.0"]), [2, 0, 1]),
        (
            np.array(["run", "rest", "walk"]),
            "example 1: the label 'run' is not one of the model's classes: 'rest', 'wa",
        ),
        (np.array([1, 2, 3]), "example 3: the label 3 is not one of the model's classes .0 to 2.; if your labels"),
        (np.array([0, 1, -1]), "example 3: the label -1 is not one of"),
        (np.array([0, 1, 1.5]), "example 3: the label '1.5' is not an integer"),
        (np.array([0, np.nan, 1]), "example 2: the label 'nan' is not an integer"),
        (np.array([0, 1, 2**40]), "is not one of the model's classes"),
        (np.zeros((3, 4)), "the labels have dtype float64 and shape \\(3, 4\\)"),
    ],
)
def test_array_labels_are_mapped_to_class_indices_or_rejected(
    tmp_path: Path, y: np.ndarray, read: list[int] | str
) -> None:
    config = DataConfig(path=write_npz(tmp_path / "d.npz", x=X[:3], y=y))
    model = card(class_names=("rest", "walk", "climb"))
    if isinstance(read, str):
        with pytest.raises(DataError, match=read):
            load(config, model)
    else:
        data = load(config, model)
        assert data.y.tolist() == read
        assert data.names == ("rest", "walk", "climb")


def test_source_stamp_changes_when_the_file_is_rewritten(tmp_path: Path) -> None:
    config = DataConfig(path=tmp_path / "d.npz")
    missing = sources.stamp(config)
    write_npz(tmp_path / "d.npz", x=X, y=Y)
    first = sources.stamp(config)
    write_npz(tmp_path / "new.npz", x=X, y=Y).replace(tmp_path / "d.npz")
    assert len({missing, first, sources.stamp(config)}) == 3
    assert sources.stamp(config) == sources.stamp(config)


# --- Models with several inputs, with words, and without labels ---


AUTOENCODER = with_output(card(), task=Task.RECONSTRUCTION, classes=0, shape=(2, 2, 1))


def test_autoencoder_data_loads_without_labels(tmp_path: Path) -> None:
    np.save(tmp_path / "x.npy", X)
    (tmp_path / "bare.csv").write_text("a,b,c,d\n1,2,3,4\n5,6,7,8\n")
    (tmp_path / "marked.csv").write_text("a,label,b,c,d\n1,odd,2,3,4\n5,,6,7,8\n")
    sources = [
        DataConfig(path=write_npz(tmp_path / "d.npz", x=X)),
        DataConfig(path=write_npz(tmp_path / "y.npz", x=X, y=Y)),
        DataConfig(path=tmp_path / "x.npy"),
        DataConfig(path=tmp_path / "bare.csv"),
        DataConfig(path=tmp_path / "marked.csv"),
        DataConfig(function="sensor_of_this_test:x_alone"),
        DataConfig(function="sensor_of_this_test:batches_of_x"),
    ]
    for source in sources:
        data = load(source, AUTOENCODER)
        assert data.x.shape == (len(data), 2, 2, 1)
        assert data.batch(np.arange(2))[1].shape == (2, 0)
        assert all(map(len, split(data, holdout=0.5, seed=1)))
        if source.path != tmp_path / "marked.csv":
            assert len(load(source)) == len(data), "while there is no model it may be one that needs no labels"


def x_alone() -> Any:
    return X


def batches_of_x() -> Iterator[Any]:
    yield X[:4]
    yield X[4:]


@pytest.fixture(autouse=True)
def importable(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> None:
    """pytest imports this module by path; settings name it like any other."""
    import sys

    monkeypatch.setitem(sys.modules, "sensor_of_this_test", request.module)


@settings(max_examples=60, deadline=None)
@given(
    labels=st.lists(st.integers(0, 4), min_size=1, max_size=60),
    holdout=st.floats(0, 0.9),
    seed=st.integers(0, 2**32 - 1),
)
def test_holdout_split_is_a_deterministic_partition_for_a_seed(labels: list[int], holdout: float, seed: int) -> None:
    y = np.array(labels, dtype=np.int32)
    data = Dataset(np.arange(len(y), dtype=np.int64)[:, None], y)
    training, held = split(data, holdout=holdout, seed=seed)
    again = split(data, holdout=holdout, seed=seed)
    assert sorted([*training.x[:, 0], *held.x[:, 0]]) == list(range(len(y)))
    assert len(training) >= 1
    np.testing.assert_array_equal(training.x, again[0].x)
    np.testing.assert_array_equal(held.x, again[1].x)
    assert len(held) or len(y) == 1 or holdout == 0


LARGE = 24_000, 256


def large_batches() -> Iterator[Any]:
    for _ in range(100):
        yield np.ones((LARGE[0] // 100, LARGE[1]), np.float32), np.zeros(LARGE[0] // 100, int)


@pytest.mark.parametrize(
    "kind", ["float32", "float64", "fortran", "idx", "inputs", "words", "masks", "function", "csv"]
)
@pytest.mark.long
def test_loading_and_splitting_do_not_duplicate_data_in_memory(
    tmp_path: Path, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    x, y, model = np.ones(LARGE, np.float32), np.zeros(LARGE[0], int), card(shape=(16, 16))
    source = DataConfig(path=tmp_path / "d.npz")
    arrays: dict[str, Any] = {"x": x, "y": y}
    match kind:
        case "float64":
            arrays["x"] = x[:, :].astype(np.float64)
        case "fortran":
            arrays["x"] = np.asfortranarray(x)
        case "inputs":
            arrays["z"] = x
            model = replace(model, inputs=(Input(shape=(256,)), Input(name="z", shape=(256,))))
        case "words":
            arrays["x"], model = x.astype(np.int16), card(shape=(256,), dtype="int32")
        case "masks":
            arrays = {"x": x.astype(np.uint8) * 99, "y": x.astype(np.uint8).reshape(-1, 16, 16)}
            model = with_output(model, shape=(16, 16, 3))
        case "function":
            source = DataConfig(function="sensor_of_this_test:large_batches")
        case "idx":
            source = DataConfig(path=tmp_path / "x", labels=tmp_path / "y.npy")
            (tmp_path / "x").write_bytes(b"\0\0\x0d\x02" + np.array(LARGE, ">u4").tobytes() + x.astype(">f4").tobytes())
            np.save(tmp_path / "y.npy", y)
        case "csv":
            # Parsing is slow while it is traced, so this table is small, and so are the blocks.
            monkeypatch.setattr("fleetfed.shared.model.arrays.BLOCK_VALUES", 1000)
            monkeypatch.setattr("fleetfed.shared.data.text.lines._BLOCK_BYTES", 1000)
            monkeypatch.setattr("fleetfed.shared.data.text.header._SAMPLED_CHARS", 1000)
            monkeypatch.setattr("fleetfed.shared.data.fitting.inputs._MAX_SAMPLED_VALUES", 1000)
            source, model = DataConfig(path=tmp_path / "d.csv"), with_output(model, task=Task.REGRESSION, shape=(1,))
            header = ",".join(f"p{n}" for n in range(256))
            (tmp_path / "d.csv").write_text(f"label,{header}\n" + (",".join("1" * 257) + "\n") * 800)
            arrays = {"x": x[:800]}
    np.savez(tmp_path / "d.npz", **arrays)
    tracemalloc.start()
    try:
        for part in split(load(source, model), holdout=0.2, seed=0):
            assert part.batch(np.arange(4))[0].dtype != np.float64
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < 1.45 * sum(each.nbytes for each in arrays.values())


def test_mnist_loads_and_splits_with_the_requested_holdout() -> None:
    path = real_dataset("mnist.npz")
    data = load(DataConfig(path=path, x="x_test", y="y_test"), zoo.load_card("fedkeeper_cnn"))
    assert len(dataset.split(data, holdout=0.1, seed=1)[1]) == pytest.approx(1000, abs=100)


def test_a_store_keeps_training_however_many_examples_a_new_class_has(tmp_path: Path) -> None:
    Examples(tmp_path).extend(pumps.windows_of(pumps.rows(17)), ["normal"] * 3 + ["leak"] * 7)
    found = load(DataConfig(path=tmp_path), pumps.model("classifier").card)
    assert len(found) == 3
    assert "skipped 7 unusable of 10" in found.notes[0]
