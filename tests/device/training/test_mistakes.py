"""Which data counts as mistaken: only data that a simple correction makes fit a real, trained model."""

from __future__ import annotations

import re
from dataclasses import replace

import numpy as np
import pytest
from fleetfed_testing.linear_models import CENTERS, class_examples, classifier, regression, regression_examples

from fleetfed.device.training.mistakes import find_mistake
from fleetfed.device.training.trainer import TrainingCancelledError
from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.errors import DataProblem
from fleetfed.shared.model.runtime.interpreter import Model

FIVE, TWO, REGRESSION = classifier(), classifier((0, 1)), regression()
X, Y = class_examples()


def found(built, x, y, *, columns=(), **options):
    targets = y.astype(np.int32 if built.card.classes else np.float32)
    with Model(built.data, built.card) as model:
        mistake = find_mistake(model, Dataset(x.astype(np.float32), targets, columns=columns), **options)
    return mistake and (mistake.problem, mistake.correction)


@pytest.mark.parametrize(
    ("labels", "correction"),
    [
        ([0, 3, 2, 1, 4], "the labels 1 and 3 change places"),
        ([1, 0, 2, 4, 3], "the labels 0 and 1 change places, and the labels 3 and 4 change places"),
        ([2, 1, 4, 3, 0], "the label 0 becomes 4, and the label 2 becomes 0, and the label 4 becomes 2"),
        ([1, 2, 3, 4, 0], "every label is lowered by one"),
        ([4, 0, 1, 2, 3], "every label is raised by one"),
    ],
)
def test_wrong_labels_are_found_with_their_correction(labels, correction) -> None:
    assert found(FIVE, X, np.array(labels)[Y]) == (DataProblem.WRONG_LABELS, correction)


@pytest.mark.parametrize("labels", [[0, 3, 2, 1, 4], [1, 2, 3, 4, 0]], ids=["swap", "offset"])
def test_message_gives_both_explanations_and_names_two_examples_that_decide(labels) -> None:
    y = np.array(labels, np.int32)[Y]
    with Model(FIVE.data, FIVE.card) as model:
        text = str(find_mistake(model, Dataset(X, y).take(np.arange(50, 200))))
    assert "mixed-up labels, or a real shift" in text
    named = re.findall(r"example (\d+) of 200 \(beginning with (\S+), .*?\), labeled (\d) but taken for (\d)", text)
    assert len({label for _, _, label, _ in named}) == 2
    for number, value, label, answer in named:
        row = int(number) - 1
        assert (float(value), int(label), int(answer)) == (pytest.approx(X[row, 0], rel=1e-5), y[row], Y[row])
        assert label != answer


@pytest.mark.parametrize("probabilities", [True, False])
def test_swap_names_the_classes_and_a_unit_is_found_with_any_kind_of_output(probabilities) -> None:
    built = classifier((0, 1), class_names=("normal", "fault"), probabilities=probabilities)
    x, y = class_examples((50, 50))
    assert found(built, x, 1 - y)[1] == "the labels normal and fault change places"
    assert found(built, x / 10, y)[1] == "all values are multiplied by about 10"


@pytest.mark.parametrize(
    ("x", "correction"),
    [
        (X * 9.81, "all values are divided by about 10"),
        (X / 1000, "all values are multiplied by about 1,000"),
        (X[:, [0, 2, 1]], "the columns b and c are swapped"),
        (X[:, [1, 2, 0]], "the columns are put in the order c, a, b"),
    ],
)
def test_wrong_unit_or_order_is_found_with_its_correction(x, correction) -> None:
    assert found(FIVE, x, Y, columns=("a", "b", "c")) == (DataProblem.WRONG_UNIT, correction)


@pytest.mark.parametrize(
    ("x", "y"),
    [
        pytest.param(X, Y, id="healthy"),
        pytest.param(X * 3, Y, id="a sensor's gain"),
        pytest.param(X + np.array([1.5, 0, 0]), Y, id="drift"),
        pytest.param(X[Y < 2] + np.array([0, -1, -2]), Y[Y < 2], id="drift that a swap happens to undo"),
        pytest.param(X[Y < 2] + np.array([0, -1, 2]), Y[Y < 2], id="drift that a column's scale happens to undo"),
        pytest.param(X[:, [1, 0, 2]] * [1, -1, 1], Y, id="a turned sensor"),
        pytest.param(X, np.where(Y == 0, 1, Y), id="a new class that looks like its neighbor"),
        pytest.param(X, np.zeros_like(Y), id="stuck labels"),
        pytest.param(X, np.random.default_rng(1).permutation(Y), id="random labels"),
        pytest.param(X[:9], (Y[:9] + 1) % 5, id="too few to show wrong labels"),
        pytest.param(X[:9] / 1000, Y[:9], id="too few to show a unit"),
    ],
)
def test_low_score_without_a_correction_is_no_mistake(x, y) -> None:
    assert found(FIVE, x, y) is None


@pytest.mark.parametrize(("faults", "is_found"), [(0, False), (2, False), (3, True)])
def test_swap_of_two_classes_must_show_in_three_examples_of_each_however_rare(faults, is_found) -> None:
    x, y = class_examples((2000, faults))
    assert bool(found(TWO, x, 1 - y)) == is_found


@pytest.mark.parametrize("normal", [0, 10, 100])
def test_device_whose_examples_are_mostly_a_new_fault_trains(normal) -> None:
    x, _ = class_examples((200,))
    assert found(TWO, x, np.arange(200) >= normal) is None


def test_swap_that_only_the_first_sample_shows_is_no_mistake() -> None:
    x, y = class_examples((191, 191))
    # The first sample has every third example of the 382, in the order of their labels.
    labels = np.sort(y)
    is_sampled = np.arange(len(y)) % 3 == 0
    pool = {label: x[y == label] for label in (0, 1)}
    answered = np.where(is_sampled, 1 - labels, labels)
    x = np.array([pool[label][row % 191] for row, label in enumerate(answered)])
    assert found(TWO, x[is_sampled], labels[is_sampled])[0] == DataProblem.WRONG_LABELS
    assert found(TWO, x, labels) is None


def test_new_fault_and_a_few_false_alarms_are_no_swap() -> None:
    looks_like = np.repeat([0, 0, 1], [100, 24, 4])
    assert found(TWO, CENTERS[looks_like], np.repeat([1, 0], [100, 28])) is None


def test_alternating_labels_are_both_sampled() -> None:
    y = np.arange(255) % 2
    assert found(TWO, CENTERS[y], 1 - y)[0] is DataProblem.WRONG_LABELS


def test_added_classes_are_not_judged() -> None:
    added = replace(FIVE, card=replace(FIVE.card, added_classes=2))
    assert found(added, X, np.array([0, 1, 2, 4, 3])[Y]) is None


def test_regression_finds_a_unit_in_its_inputs_or_its_targets_but_not_a_shift() -> None:
    x, y = regression_examples()
    assert found(REGRESSION, x * 100, y)[1] == "all values are divided by about 100"
    assert found(REGRESSION, x, y * 1000)[1] == "all values are divided by about 1,000, in the targets only"
    assert found(REGRESSION, x * [1, 1000, 1], y)[1] == "these columns are scaled to about 1: 1 (counted from 0)"
    for targets in (y, y + 10, y * 2, np.ones_like(y)):
        assert found(REGRESSION, x, targets) is None


def test_raw_table_is_found_if_standardizing_fits_but_a_real_gain_with_an_offset_is_not() -> None:
    x, y = regression_examples()
    assert "standardized" in found(REGRESSION, x * [30, 0.5, 400] + [80, 7, 1000], y)[1]
    assert found(REGRESSION, x, y * 10 + 500) is None
    assert found(REGRESSION, x * 2.5 + [80, 7, 1000], y) is None


def test_search_gives_up_each_useless_correction_early_and_can_be_cancelled() -> None:
    chunks = []
    found(FIVE, X, Y, cancelled=lambda: chunks.append(1))
    one_pass = len(chunks)
    found(FIVE, X, np.random.default_rng(1).permutation(Y), cancelled=lambda: chunks.append(1))
    assert len(chunks) < 8 * one_pass
    with pytest.raises(TrainingCancelledError):
        found(FIVE, X, Y, cancelled=lambda: True)


def test_few_examples_show_a_unit_only_if_ten_of_them_fit_badly() -> None:
    x, y = class_examples((4, 3, 3, 3, 3))
    assert found(FIVE, x / 100, y) == (DataProblem.WRONG_UNIT, "all values are multiplied by about 100")
    assert found(FIVE, x[::2] / 100, y[::2]) is None
    # Smaller values would soften these two errors, which have nearly all the loss.
    assert found(FIVE, x * 10, np.concatenate([y[-2:], y[2:]])) is None
