"""Labels for each task, from arrays and from tables; `test_dataset` has those of classes."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from fleetfed_testing.small_models import with_output

from fleetfed.models import zoo
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import load
from fleetfed.shared.data.fitting.targets import Targets
from fleetfed.shared.errors import DataError
from fleetfed.shared.model.card import Input, ModelCard, Task


def card(task: Task, output: tuple[int, ...], classes: int = 0, names: tuple[str, ...] = ()) -> ModelCard:
    known = zoo.load_card("digits")
    taken = (Input(shape=(2,)),)
    return with_output(replace(known, inputs=taken), task=task, shape=output, classes=classes, class_names=names)


NUMBER = card(Task.REGRESSION, (1,))
PIXELS = card(Task.CLASSIFICATION, (2, 2, 3), 3)
SIGMOID = card(Task.CLASSIFICATION, (1,), 2)
ITSELF = card(Task.RECONSTRUCTION, (2,))
PETS = card(Task.MULTI_LABEL, (3,), 3, ("cat", "dog", "fish"))


@pytest.mark.parametrize(
    ("model", "y", "read"),
    [
        (NUMBER, np.array([1, 2]), [[1.0], [2.0]]),
        (NUMBER, np.array([[0.5], [-2.5]]), [[0.5], [-2.5]]),
        (card(Task.REGRESSION, (2, 1)), np.array([[1, 2], [3, 4]]), [[[1.0], [2.0]], [[3.0], [4.0]]]),
        (SIGMOID, np.array([[1.0], [0.0]]), [1, 0]),
        (card(Task.CLASSIFICATION, (2,), 2, ("cat", "dog")), np.array(["dog", "cat"], dtype=object), [1, 0]),
        (PIXELS, np.array([[[0, 1], [2, 0]]], np.uint8), [[[0, 1], [2, 0]]]),
        (PIXELS, np.array([[[0.0, 1.0], [2.0, 0.0]]])[..., None], [[[0, 1], [2, 0]]]),
        (PIXELS, np.eye(3)[[[[0, 1], [2, 0]]]], [[[0, 1], [2, 0]]]),
        (PETS, np.array([[True, False, True]]), [[1.0, 0.0, 1.0]]),
    ],
)
def test_target_shape_and_dtype_match_the_task(model: ModelCard, y: np.ndarray, read: list[object]) -> None:
    found = Targets(model).fit(y, len(y), "data")
    assert found.tolist() == read
    assert found.shape[1:] == model.output.target_shape
    assert Targets(model).dtype_of(found) == (np.int32 if model.task is Task.CLASSIFICATION else np.float32)


@pytest.mark.parametrize(
    ("model", "y", "says"),
    [
        (NUMBER, np.array(["a", "b"]), "data: y has dtype <U1, expected numbers"),
        (NUMBER, np.array([1.0, np.nan]), "example 2 of 2 contains NaN"),
        (
            NUMBER,
            np.zeros((2, 3)),
            r"labels of shape \(3,\), but the model's output has shape \(1,\); provide one number per",
        ),
        (ITSELF, np.zeros((4, 2)), "is an autoencoder; omit the targets.*--objective regression"),
        (PIXELS, np.array([0, 1]), r"expected class indices of shape \(2, 2\) per example"),
        (PIXELS, np.array([[[0, 1], [1, 0]], [[0, 1], [255, 0]]]), "example 2: the label 255 is not one of"),
        (PETS, np.array([0, 2]), "provide 0 or 1 for each class. For a table, list all label columns in data.label"),
        (
            PETS,
            np.array([[0, 1, 0], [0, 2, 0]]),
            r"example 2: the labels \[0, 2, 0\] are not binary; use 1 for each class",
        ),
    ],
)
def test_labels_for_a_different_task_are_rejected_with_a_remedy(model: ModelCard, y: np.ndarray, says: str) -> None:
    with pytest.raises(DataError, match=says):
        Targets(model).fit(y, len(y), "data")


TABLE = "a;dog;cat;b;fish\n1,5;1;0;2;0\n3;0;0;4;1\n"


@pytest.mark.parametrize(
    ("model", "label", "read"),
    [
        (card(Task.REGRESSION, (2,)), ("dog", "a"), [[1.0, 1.5], [0.0, 3.0]]),
        (NUMBER, "A", [[1.5], [3.0]]),
        (PETS, ("dog", "fish", "cat"), [[0.0, 1.0, 0.0], [0.0, 0.0, 1.0]]),
        (card(Task.CLASSIFICATION, (2,), 2), ("dog", "fish"), [0, 1]),
        (None, ("a", "b"), [[1.5, 2.0], [3.0, 4.0]]),
        (None, "a", [1.5, 3.0]),
    ],
)
def test_csv_targets_are_read_from_the_configured_label_columns(
    tmp_path: Path, model: ModelCard | None, label: str | tuple[str, ...], read: list[object]
) -> None:
    (tmp_path / "d.csv").write_text(TABLE)
    columns = {"a", "dog", "cat", "b", "fish"} - {label.lower() if isinstance(label, str) else "", *label}
    spare = sorted(columns)[2:]
    data = load(DataConfig(path=tmp_path / "d.csv", label=label, ignore=tuple(spare)), model)
    assert data.y.tolist() == read
    assert data.x.shape == (2, 2)


def test_invalid_regression_target_is_reported_with_line_and_column(tmp_path: Path) -> None:
    (tmp_path / "d.csv").write_text("a,b,label\n1,2,3.5\n1,2,\n1,2,4\n")
    with pytest.raises(DataError, match="line 3, column 'label': the value is missing"):
        load(DataConfig(path=tmp_path / "d.csv"), NUMBER)
    (tmp_path / "d.csv").write_text("a,b,label\n1,2,high\n")
    with pytest.raises(DataError, match="column 'label': 'high' is not a number, but the model needs a numeric target"):
        load(DataConfig(path=tmp_path / "d.csv"), NUMBER)
    (tmp_path / "d.csv").write_text("a,b,label\n1,2,3.5\n")
    with pytest.raises(DataError, match=r"no column 'price' \(found 'a', 'b', 'label'\); set `label`"):
        load(DataConfig(path=tmp_path / "d.csv", label=("label", "price")), card(Task.REGRESSION, (2,)))


def test_labels_of_new_classes_are_counted_with_several_outputs() -> None:
    animal = replace(card(Task.CLASSIFICATION, (2,), 2, ("cat", "dog")).output, name="animal")
    targets = Targets(replace(NUMBER, outputs=(animal, replace(NUMBER.output, name="age"))))
    labels = np.array([("cat", 1), ("fish", 2), ("fish", 3)], dtype=[("animal", "U4"), ("age", "f4")])
    with pytest.raises(DataError, match="'fish' is not one of"):
        targets.fit(labels, 3, "pets")
    assert targets.unknown_class_count == 2


def test_number_with_a_typographic_minus_is_no_class_name(tmp_path: Path) -> None:
    (tmp_path / "d.csv").write_text("a,label\n1,0.25\n2,\N{MINUS SIGN}0.5\n", encoding="utf-8")
    assert load(DataConfig(path=tmp_path / "d.csv"), None).y.tolist() == [0.25, -0.5]
