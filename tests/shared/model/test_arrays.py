"""Examples must be finite numbers in a shape that has only one meaning."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import load
from fleetfed.shared.errors import DataError, DataProblem
from tests.shared.data.examples import X, Y, card, write_npz


@pytest.mark.parametrize(
    ("shape", "input_shape", "fits"),
    [
        ((384,), (128, 3), True),
        ((128, 3), (128, 3), True),
        ((8, 8), (8, 8, 1), True),
        ((1, 8, 8), (8, 8, 1), True),
        ((128, 1), (128,), True),
        ((3, 128), (128, 3), False),
        ((3, 8, 8), (8, 8, 3), False),
        ((16, 4), (8, 8, 1), False),
        ((128, 3), (384,), False),
        ((385,), (128, 3), False),
        ((64, 3), (128, 3), False),
    ],
)
def test_only_flat_rows_and_axes_of_length_1_are_reshaped(
    tmp_path: Path, shape: tuple[int, ...], input_shape: tuple[int, ...], fits: bool
) -> None:
    x = np.arange(2 * math.prod(shape), dtype=np.float32).reshape(2, *shape)
    config = DataConfig(path=write_npz(tmp_path / "d.npz", x=x, y=Y[:2]))
    if fits:
        read = load(config, card(shape=input_shape)).x
        assert read.shape == (2, *input_shape)
        np.testing.assert_array_equal(read.ravel(), x.ravel())
    else:
        with pytest.raises(DataError, match="the model expects") as caught:
            load(config, card(shape=input_shape))
        assert caught.value.problem is DataProblem.UNFIT


@pytest.mark.parametrize(
    ("arrays", "says"),
    [
        ({"x": X, "y": Y[:3]}, "6 examples, but 'labels' has length 3"),
        ({"x": X[:0], "y": Y[:0]}, "no examples"),
        ({"x": X.astype(str), "y": Y}, "expected numbers"),
        ({"x": np.array(3), "y": Y}, "examples along the first axis"),
        (
            {"x": np.array([[1.0], [np.nan], [np.inf], [1], [1], [1]]), "y": Y},
            "example 2 of 6 .* .2 examples are affected",
        ),
        ({"x": np.full((6, 1), 1e300), "y": Y}, "example 1 of 6 contains"),
    ],
)
def test_arrays_that_are_not_valid_examples_are_rejected(tmp_path: Path, arrays: dict[str, Any], says: str) -> None:
    with pytest.raises(DataError, match=says):
        load(DataConfig(path=write_npz(tmp_path / "d.npz", **arrays)))
