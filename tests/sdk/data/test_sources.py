"""Partitioning examples, and the forms in which the data of devices are given."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.simulated_digits import X, Y

from fleetfed import partition
from fleetfed.sdk.data.sources import DataSource, by_device
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import load
from fleetfed.shared.errors import ConfigError
from tests.shared.data.examples import detector


@pytest.mark.parametrize("by", ["dirichlet", "shards", "iid", np.arange(300) % 5])
@pytest.mark.parametrize("y", [Y, Y.astype(str), Y / 7])
def test_partition_assigns_each_example_once_with_its_label(by: Any, y: Any) -> None:
    parts = partition(np.arange(300), y, devices=5, by=by).values()
    assert sorted(np.concatenate([x for x, _ in parts])) == list(range(300))
    assert [(y[x] == labels).all() for x, labels in parts] == [True] * 5


def test_partition_by_column_groups_examples_by_device() -> None:
    parts = partition([10, 11, 12], [0, 1, 2], by=["attic", "bath", "attic"])
    assert {name: x.tolist() for name, (x, _) in parts.items()} == {"attic": [10, 12], "bath": [11]}


@pytest.mark.parametrize(
    ("given", "words"),
    [
        ({"y": [0, 1]}, "x has 3 examples, but y has 2"),
        ({"by": ["a", "b"]}, "one value for each of the 3 examples"),
        ({"by": ["a", None, "b"]}, "missing values"),
        ({"by": [1.0, np.nan, 2.0]}, "missing values"),
        ({"by": ["a", "b", "a"], "devices": 3}, "distinct values in `by` is 2"),
        ({"by": "uniform", "devices": 3}, "expected 'dirichlet'"),
    ],
)
def test_invalid_partition_arguments_raise_config_error(given: dict[str, Any], words: str) -> None:
    arguments: dict[str, Any] = {"x": [10, 11, 12], "y": [0, 1, 2]} | given
    with pytest.raises(ConfigError, match=words):
        partition(**arguments)


@pytest.mark.parametrize(("devices", "first"), [(1, "d-01"), (99, "d-01"), (100, "d-001")])
def test_generated_device_ids_sort_in_list_order(devices: int, first: str) -> None:
    ids = list(by_device(["file.npz"] * devices))
    assert (ids[0], len(ids)) == (first, devices)
    assert ids == sorted(ids)


@pytest.mark.parametrize("data", [[], {}, X, (X, Y), iter(()), __file__], ids=lambda data: type(data).__name__)
def test_unpartitioned_data_error_suggests_partition(data: Any) -> None:
    with pytest.raises(ConfigError, match="use `partition"):
        by_device(data)


def test_data_source_resolves_its_path_and_keeps_an_explicit_holdout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    defaults = DataConfig(holdout=0.3)
    plain = DataSource.of(Path("a.npz"), defaults, name="a").config
    own = DataSource.of({"path": "b.npz", "holdout": 0.1}, defaults, name="b").config
    assert (plain.path, plain.holdout, own.holdout) == (Path.cwd() / "a.npz", 0.3, 0.1)


def test_multi_output_targets_load_from_a_list_or_by_keras_names() -> None:
    x, labels, boxes = np.ones((6, 1)), np.arange(6) % 2, np.arange(12.0).reshape(6, 2)
    card = detector((1,))
    card = replace(card, outputs=(card.outputs[0], replace(card.outputs[1], name="box_xy")))
    y: Any
    for y in ([labels, boxes], (labels, boxes), {"box-xy": boxes, "label": labels}):
        for arrays in ((x, y), partition(x, y, by=["a"] * 6)["a"]):
            assert len(load(DataConfig(), arrays=arrays)) == 6, "before there is a model"
            found = load(DataConfig(), card, arrays=arrays).y
            assert (found["label"].tolist(), found["box_xy"].tolist()) == (labels.tolist(), boxes.tolist())
    with pytest.raises(ConfigError, match="a list of 3 arrays"):
        load(DataConfig(), card, arrays=(x, [labels, boxes, boxes]))


@pytest.mark.parametrize("by", ["dirichlet", "shards", "iid"])
def test_an_autoencoders_examples_need_no_targets(by: str) -> None:
    assert sum(len(load(DataConfig(), arrays=each)) for each in partition(X, None, devices=5, by=by).values()) == len(X)
