"""Examples from custom functions: sensors and preprocessing."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import load
from fleetfed.shared.errors import ConfigError
from tests.shared.data.examples import TWO, X, Y, card, write_npz


def named() -> Any:
    return {"image": 10 * X, "word": Y, "y": Y}


def named_with_labels() -> Iterator[Any]:
    yield {"image": 10 * X[:4], "word": Y[:4]}, Y[:4]
    yield {"image": 10 * X[4:], "word": Y[4:]}, Y[4:]


def one_word_more(x: Any, y: Any) -> Any:
    return x | {"word": x["word"] + 1}, y


@pytest.mark.parametrize("name", ["named", "named_with_labels"])
def test_data_function_can_return_multiple_named_inputs(name: str) -> None:
    config = DataConfig(function=f"sensor_of_this_test:{name}", processing="sensor_of_this_test:one_word_more")
    data = load(config, replace(card(), inputs=TWO))
    assert data.x["word"][:, 0].tolist() == (Y + 1).tolist()
    np.testing.assert_array_equal(data.x["image"], 10 * X)
    assert data.y.tolist() == Y.tolist()


def one_pair() -> Any:
    return X, Y


def batches() -> Iterator[Any]:
    yield X[:4], Y[:4]
    yield X[4:], Y[4:]


def endless() -> Iterator[Any]:
    while True:
        yield np.zeros((1000, 1000)), np.zeros(1000)


def endless_nothing() -> Iterator[Any]:
    while True:
        yield X[:0], Y[:0]


def uneven() -> Iterator[Any]:
    yield X[:3], Y[:2]
    yield X[3:], Y[2:]


def ragged() -> Any:
    return [[1, 2], [3]], [0, 1]


def giving_up() -> Any:
    raise SystemExit("no bus")


def broken() -> Any:
    raise RuntimeError("no sensor")


def nonsense() -> Any:
    return 7


def double(x: Any, y: Any) -> Any:
    return x.astype(np.float32) * 2, y


@pytest.fixture(autouse=True)
def importable(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> None:
    """pytest imports this module by path; settings name it like any other."""
    import sys

    monkeypatch.setitem(sys.modules, "sensor_of_this_test", request.module)


@pytest.mark.parametrize("name", ["one_pair", "batches"])
def test_data_function_supplies_inputs_and_labels(name: str) -> None:
    data = load(DataConfig(function=f"sensor_of_this_test:{name}"))
    np.testing.assert_array_equal(data.x, X)
    assert data.y.tolist() == Y.tolist()


def test_processing_function_is_applied_to_loaded_inputs(tmp_path: Path) -> None:
    data = load(DataConfig(path=write_npz(tmp_path / "d.npz", x=X, y=Y), processing="sensor_of_this_test:double"))
    np.testing.assert_array_equal(data.batch(np.arange(6))[0], X * np.float32(2))


@pytest.mark.parametrize(
    ("changes", "says"),
    [
        ({"function": "sensor_of_this_test:endless", "max_mib": 1}, "it must return"),
        ({"function": "sensor_of_this_test:endless_nothing"}, "only empty batches"),
        ({"function": "sensor_of_this_test:uneven"}, "3 examples, but 'labels' has length 2"),
        ({"function": "sensor_of_this_test:ragged"}, "all examples must have the same shape"),
        ({"function": "sensor_of_this_test:giving_up"}, "SystemExit: no bus"),
        ({"function": "sensor_of_this_test:broken"}, "RuntimeError: no sensor"),
        ({"function": "sensor_of_this_test:nonsense"}, "expected \\(x, y\\) or an iterable"),
        ({"function": "sensor_of_this_test:nothing"}, "no function 'nothing'"),
        ({"function": "no.such.module:f"}, "No module named 'no'"),
        ({"function": "nocolon"}, "expected module:function"),
        ({}, "no data"),
        ({"path": Path("/nowhere/d.npz")}, "No such file"),
    ],
)
def test_failing_data_source_raises_config_error_with_the_reason(changes: dict[str, Any], says: str) -> None:
    with pytest.raises(ConfigError, match=says):
        load(DataConfig(**changes))
