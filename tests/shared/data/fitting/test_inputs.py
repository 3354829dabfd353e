"""Examples are converted to the scale of a model's inputs, or rejected with a remedy."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import load, split
from fleetfed.shared.errors import DataError, DataProblem
from fleetfed.shared.model.card import Scaling
from tests.shared.data.examples import TWO, X, Y, card, write_npz


def test_uint8_inputs_are_stored_unconverted_and_scaled_per_batch(tmp_path: Path) -> None:
    data = load(DataConfig(path=write_npz(tmp_path / "d.npz", x=X, y=Y)))
    x, y = data.batch(np.array([5, 0]))
    assert data.x.dtype == np.uint8
    assert x.dtype == np.float32
    assert y.dtype == np.int32
    np.testing.assert_allclose(x, X[[5, 0]] / 255.0, rtol=1e-6)
    assert y.tolist() == [2, 0]


def test_custom_scale_is_applied_to_batches(tmp_path: Path) -> None:
    data = load(DataConfig(path=write_npz(tmp_path / "d.npz", x=X, y=Y), scale=0.5))
    np.testing.assert_array_equal(data.batch(np.arange(6))[0], X * np.float32(0.5))


PIXELS = np.random.default_rng(3).integers(0, 256, (50, 4))
GRAVITY = np.random.default_rng(3).normal(0, 0.3, (50, 4)) + np.array([0, 0, 1, 0])


@pytest.mark.parametrize(
    ("x", "bounds", "says"),
    [
        (PIXELS / 255, (0, 1), None),
        (PIXELS.astype(np.uint8), (0, 1), None),
        (PIXELS, (0, 1), "values reach ±249, but the model expects 0 to 1 \\(u\\); set `scale` .*0.00392157"),
        (PIXELS / 16, (0, 1), "set `scale`"),
        (PIXELS.astype(np.uint8), (0, 255), None),
        ((PIXELS / 255 - 0.13) / 0.31, (0, 1), None),
        (GRAVITY, (-1.5, 1.5), None),
        (GRAVITY * 9.81, (-1.5, 1.5), "set `scale`"),
        (GRAVITY * 1000, (-1.5, 1.5), "set `scale`"),
        (
            (PIXELS // 16).astype(np.uint8),
            (0, 1),
            "byte values range from 0 to 15, but the expected range .*; set `scale` .*0.0666667",
        ),
        ((PIXELS // 16).astype(np.uint8), (), None),
        (
            PIXELS / 127.5 - 1,
            (0, 1),
            "values range from -1 to 0.9529, .*expects 0 to 1 \\(u\\); provide the raw values",
        ),
        (PIXELS, (), None),
    ],
)
def test_inputs_in_a_different_unit_than_the_model_are_rejected(
    tmp_path: Path, x: np.ndarray, bounds: tuple[float, ...], says: str | None
) -> None:
    config = DataConfig(path=write_npz(tmp_path / "d.npz", x=x, y=np.zeros(50)))
    model = card(range=bounds, unit="u")
    if says is None:
        assert all("raw units" in note for note in load(config, model).notes)
    else:
        with pytest.raises(DataError, match=says) as caught:
            load(config, model)
        assert caught.value.problem is DataProblem.UNFIT


@pytest.mark.parametrize(
    ("x", "scaling", "factor", "note"),
    [
        (PIXELS.astype(np.uint8), Scaling.RAW, 1, ""),
        (PIXELS.astype(np.uint8), Scaling.NONE, 1 / 255, ""),
        (PIXELS.astype(np.uint8), Scaling.OTHER, 1 / 255, ""),
        (PIXELS / 255, Scaling.RAW, 1, "also rescales it"),
        (PIXELS, Scaling.NONE, 1, "looks like raw units"),
        (GRAVITY + np.array([0, 1013, 0, 0]), Scaling.NONE, 1, "'pressure' looks like raw units"),
        (GRAVITY + np.array([0, 1013, 0, 0]), Scaling.OTHER, 1, ""),
        (GRAVITY * 1e-5, Scaling.NONE, 1, "looks like raw units"),
        (GRAVITY * 9.81, Scaling.NONE, 1, ""),
    ],
)
def test_inputs_are_scaled_for_the_model_or_produce_a_warning(
    x: Any, scaling: Scaling, factor: float, note: str
) -> None:
    model = card(shape=(4,), scaling=scaling, columns=("a", "pressure", "c", "d"))
    data = load(DataConfig(), model, arrays=(x, np.zeros(50)))
    np.testing.assert_allclose(data.batch(np.arange(50))[0], x * factor, rtol=1e-5)
    assert [note in each for each in data.notes] == [True] * bool(note)


def test_isolated_peaks_and_tiny_values_produce_only_a_warning(tmp_path: Path) -> None:
    peak = GRAVITY.copy()
    peak[7, 2] = 90
    for x, says in ((peak, "check the 1 values"), (GRAVITY / 1000, "uses the same unit")):
        data = load(DataConfig(path=write_npz(tmp_path / "d.npz", x=x, y=np.zeros(50))), card(range=(-1.5, 1.5)))
        assert says in data.notes[0]


def test_multiple_inputs_are_matched_by_name_and_scaled_independently(tmp_path: Path) -> None:
    words = np.array([9, 0, 3, 4, 5, 6])
    path = write_npz(tmp_path / "d.npz", word=words, other=Y, Image=X * 10, y=Y)
    data = load(DataConfig(path=path), replace(card(), inputs=TWO))
    x, y = data.batch(np.array([1, 5]))
    assert x.dtype == np.dtype([("image", "f4", (2, 2)), ("word", "i4", (1,))])
    np.testing.assert_allclose(x["image"], X[[1, 5]] * 10 / 255, rtol=1e-6)
    assert (x["word"].tolist(), y.tolist()) == ([[0], [6]], [1, 2])
    training, held = split(data, holdout=0.5, seed=1)
    assert len(training) + len(held) == len(load(DataConfig(path=path))) == 6


@pytest.mark.parametrize(
    ("arrays", "says"),
    [
        (
            {"image": X, "y": Y},
            "no array 'word' .found 'image', 'y'.; provide one array for each model .*: 'image', 'word'",
        ),
        ({"image": X, "word": Y[:5], "y": Y}, "6 examples, but 'word' has length 5"),
        ({"image": 10 * X, "word": Y + 0.5, "y": Y}, "word: example 1 has values from 0.5 to 0.5, .* expects integers"),
        ({"image": 10 * X, "word": Y + 8, "y": Y}, "example 3 has values from 10 to 10, but .* integers from 0 to 9"),
        ({"image": X.reshape(6, 4)[:, :3], "word": Y, "y": Y}, "image: examples have shape \\(3,\\)"),
    ],
)
def test_multi_input_data_error_identifies_the_invalid_input(tmp_path: Path, arrays: dict[str, Any], says: str) -> None:
    with pytest.raises(DataError, match=says):
        load(DataConfig(path=write_npz(tmp_path / "d.npz", **arrays)), replace(card(), inputs=TWO))


def test_csv_is_rejected_for_a_multi_input_model(tmp_path: Path) -> None:
    (tmp_path / "d.csv").write_text("label,a,b\n0,1,2\n")
    with pytest.raises(DataError, match=r"expects the inputs 'image', 'word'; provide an \.npz file or a dict"):
        load(DataConfig(path=tmp_path / "d.csv"), replace(card(), inputs=TWO))
