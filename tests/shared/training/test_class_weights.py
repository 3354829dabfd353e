"""Class weights, from the setting to the sample weights of a batch."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.small_models import small_model, with_output
from sklearn.utils.class_weight import compute_sample_weight

from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import join
from fleetfed.shared.model.card import Output, Padding, Task
from fleetfed.shared.training.class_weights import apply_class_weights, class_weights

CARD = with_output(small_model(width=3)[1], class_names=tuple("abcde"))


def weights(setting: Any, y: Any, card: Any = CARD, *, w: Any = None, x: Any = None) -> Any:
    data = Dataset(np.ones((len(y), 3)) if x is None else np.array(x), np.asarray(y))
    return apply_class_weights(card, data.y, w, class_weights(setting, card, data))


def test_balanced_class_weights_match_scikit_learn() -> None:
    y = np.random.default_rng(0).choice([0, 1, 4], 50, p=[0.7, 0.2, 0.1])
    np.testing.assert_allclose(weights("balanced", y), compute_sample_weight("balanced", y), rtol=1e-6)


def test_balanced_class_weights_exclude_padding_and_ignored_labels() -> None:
    card = with_output(CARD, shape=(3, 5), steps=(3,), ignore_class=255, padding=Padding())
    found = weights("balanced", [[1, 1, 0], [1, 2, 255]], card, x=[[7, 7, 0], [7, 7, 7]])
    np.testing.assert_allclose(found[:, :2], [[2 / 3, 2 / 3], [2 / 3, 2]], rtol=1e-6)


def test_named_weights_multiply_sample_weights() -> None:
    assert weights({"b": 3.0, "2": 5.0}, [0, 1, 2], w=np.array([2.0, 2.0, 1.0])).tolist() == [2, 6, 5]


def test_only_the_output_with_classes_is_weighted() -> None:
    box = Output(name="box", shape=(1,), task=Task.REGRESSION)
    card = replace(CARD, outputs=(box, replace(CARD.output, name="label")))
    y = join({"box": np.ones((2, 1)), "label": np.array([0, 1])})
    found = weights({"b": 3.0}, y, card, w=np.array([1.0, 2.0]))
    assert (found["label"].tolist(), found["box"].tolist()) == ([1, 6], [1, 2])


@pytest.mark.parametrize(
    ("setting", "card", "message"),
    [
        ({"f": 1.0}, CARD, "class_weight: the label 'f' is not one of the model's classes"),
        ({"5": 1.0}, CARD, "0 to 4"),
        ("balanced", with_output(CARD, task=Task.REGRESSION), "has the objective regression.*sample weights"),
        ("balanced", with_output(CARD, shape=(3, 5)), "a loss that combines many labels"),
    ],
)
def test_class_weights_incompatible_with_the_model_are_rejected(setting: Any, card: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        class_weights(setting, card)
