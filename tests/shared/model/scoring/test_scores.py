"""The metric of each example, computed from a model's outputs."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from fleetfed_testing.small_models import with_output

from fleetfed.models import zoo
from fleetfed.shared.model.card import Padding, Task
from fleetfed.shared.model.scoring.scores import score_examples


def scores(task: Task, outputs: Any, *, x: Any = (), y: Any = (), **more: Any) -> Any:
    found = np.array(outputs, dtype=np.float32)
    classes = 0 if task in (Task.REGRESSION, Task.RECONSTRUCTION) else max(2, found.shape[-1])
    changes: dict[str, Any] = {"task": task, "shape": found.shape[1:], "classes": classes, "class_names": ()}
    card = with_output(zoo.load_card("digits"), **changes, **more)
    return score_examples(card, found, np.array(x or outputs), np.array(y)).tolist()


def test_classification_score_uses_the_argmax_class() -> None:
    assert scores(Task.CLASSIFICATION, [[0, 2, 1], [3, 2, 1]], y=[1, 2]) == [1, 0]


def test_segmentation_score_is_the_fraction_of_correct_pixels() -> None:
    assert scores(Task.CLASSIFICATION, [[[0, 1], [0, 1], [0, 1], [1, 0]]], y=[[1, 1, 1, 1]]) == [0.75]


@pytest.mark.parametrize(("probabilities", "expected"), [(False, [1, 1]), (True, [0, 1])])
def test_binary_threshold_is_zero_for_logits_and_half_for_probabilities(
    probabilities: bool, expected: list[int]
) -> None:
    assert scores(Task.CLASSIFICATION, [[0.25], [0.75]], y=[1, 1], probabilities=probabilities) == expected


def test_score_excludes_padded_steps_and_ignored_labels() -> None:
    words = [[[0, 1], [0, 1], [0, 1], [0, 1]]]
    given = {"x": [[4, 7, 2, 0]], "y": [[1, 0, 255, 1]]}
    assert scores(Task.CLASSIFICATION, words, **given) == [2 / 4]
    assert scores(Task.CLASSIFICATION, words, **given, ignore_class=255) == [2 / 3]
    assert scores(Task.CLASSIFICATION, words, **given, ignore_class=255, padding=Padding()) == [1 / 2]


def test_multi_label_score_is_the_fraction_of_correct_labels() -> None:
    assert scores(Task.MULTI_LABEL, [[1, -1, 1, -1]], y=[[1, 0, 0, 0]]) == [0.75]


def test_errors_are_absolute_and_an_autoencoder_is_compared_with_its_input() -> None:
    assert scores(Task.REGRESSION, [[1, 5]], x=[[1, 5]], y=[[2, 2]]) == [2]
    assert scores(Task.RECONSTRUCTION, [[1, 5]], x=[[2, 2]], y=[[1, 5]]) == [2]
