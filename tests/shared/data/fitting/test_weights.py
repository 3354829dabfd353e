"""Sample weights and the targets of several outputs, from files and from Python."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.small_models import small_model, with_output

from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import load
from fleetfed.shared.errors import DataError
from fleetfed.shared.model.card import Output, Task

CARD = small_model(width=2)[1]
LABEL = Output(name="label", shape=(2,), classes=2, class_names=("cat", "dog"))
DETECTOR = replace(CARD, outputs=(Output(name="box", shape=(4,), task=Task.REGRESSION), LABEL))
TAGGER = with_output(CARD, shape=(2, 5), steps=(2,), ignore_class=-1)
X, Y, W = np.arange(6.0).reshape(3, 2), np.array([1, 0, 1]), np.array([0.5, 0, 2])
BOX = np.arange(12).reshape(3, 4)


def read(arrays: Any, card: Any = CARD, **settings: Any) -> Any:
    return load(DataConfig(**settings), card, arrays=arrays)


def test_sample_weights_stay_aligned_with_examples_for_every_source(tmp_path: Path) -> None:
    np.savez(tmp_path / "d.npz", x=X, y=Y, sample_weight=W)
    (tmp_path / "d.csv").write_text("a,trust,label,b\n0,0.5,1,1\n2,0,0,3\n4,2,1,5\n")
    for data in (
        read((X, Y, W)),
        read(None, path=tmp_path / "d.npz"),
        read(None, path=tmp_path / "d.csv", sample_weight="trust"),
    ):
        subset = data.take(np.array([2, 0]))
        assert subset.x.tolist() == [[4, 5], [0, 1]]
        assert subset.weights().tolist() == [2, 0.5]
        assert subset.weights(np.array([1])).tolist() == [0.5]
    assert read((X, Y)).weights() is None


def sensor() -> Any:
    return ((X[[i]], {"box": BOX[[i]], "label": Y[[i]]}, W[[i]]) for i in range(3))


def reverse(x: Any, y: Any, w: Any) -> Any:
    return x[::-1], y[::-1], w[::-1]


def test_sensors_and_processing_functions_keep_targets_and_weights() -> None:
    data = read(None, DETECTOR, function=f"{__name__}:sensor", processing=f"{__name__}:reverse")
    assert (data.y["box"].tolist(), data.weights().tolist()) == (BOX[::-1].tolist(), W[::-1].tolist())


def test_each_output_has_its_own_targets(tmp_path: Path) -> None:
    np.savez(tmp_path / "d.npz", x=X, y_label=["dog", "cat", "dog"], y_box=BOX, sample_weight_box=W)
    for data in (
        read(None, DETECTOR, path=tmp_path / "d.npz"),
        read((X, {"label": Y, "box": BOX}, {"box": W}), DETECTOR),
        read((X, [BOX, Y], [W, None]), DETECTOR),
    ):
        _, y = data.batch(np.array([1, 2]))
        assert (y["label"].tolist(), y["box"].tolist()) == ([0, 1], BOX[1:].tolist())
        assert (y["label"].dtype, y["box"].dtype) == (np.int32, np.float32)
        assert data.weights().dtype.names == ("box",)
    assert read(None, None, path=tmp_path / "d.npz").y.dtype.names == ("label", "box")


def test_sequence_targets_support_per_step_weights_and_ignored_label() -> None:
    data = read((X, [[0, -1], [4, 4], [-1, -1]], X), TAGGER)
    assert (data.y[0].tolist(), data.weights().tolist()) == ([0, -1], X.tolist())


@pytest.mark.parametrize(
    ("arrays", "card", "message"),
    [
        ((X, Y, -W), CARD, "example 1 has a negative weight"),
        ((X, Y, W * np.nan), CARD, "NaN"),
        ((X, Y, W[:2]), CARD, "'sample weights' has length 2"),
        ((X, Y, X), CARD, r"shape \(2,\) per example, expected \(\)"),
        ((X, np.full((3, 2), -2)), TAGGER, "label -2 is not one of the model's classes"),
        ((X, Y), DETECTOR, "no array 'y_box'.*y_box.*y_label"),
        ((X, {"label": Y, "box": BOX[:2]}), DETECTOR, "found 2 examples, but 'y_label' has length 3"),
        ((X, {"label": Y, "box": X}), DETECTOR, r"box: each example has labels of shape \(2,\)"),
        ((X, {"label": Y, "box": BOX}, {"bx": W}), DETECTOR, "no output 'bx'"),
        ((X, BOX), with_output(CARD, task=Task.CUSTOM, classes=0, custom_target=(3,)), "--target-shape 4"),
    ],
)
def test_mismatched_targets_or_weights_are_rejected_with_the_reason(arrays: Any, card: Any, message: str) -> None:
    with pytest.raises(DataError, match=message):
        read(arrays, card)


def test_a_configured_weight_array_must_exist() -> None:
    with pytest.raises(DataError, match="no array 'trust'"):
        read((X, Y), sample_weight="trust")


def test_autoencoder_uses_input_as_target_only_without_matching_targets() -> None:
    card = with_output(CARD, task=Task.REGRESSION, classes=0, shape=(2,), autoencodes=True)
    assert read((X, X + 1), card).y.tolist() == (X + 1).tolist()
    assert read(X, card).y.shape == read((X, X), card).y.shape == (3, 0)
    labeled = read((X, Y), card)
    assert labeled.y.shape == (3, 0)
    assert "labels are not used" in labeled.notes[0]
