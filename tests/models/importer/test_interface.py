import numpy as np
import pytest
from fleetfed_testing.deployed import imported, perceptron

from fleetfed.models.export.graph import Operator
from fleetfed.models.importer.interface import _infer_task
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import Task

LABELS, FRACTIONS, NOTHING = np.arange(6) % 3, np.full((6, 3), 0.5), np.empty((6, 0))


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("units", "ending", "options", "expected"),
    [
        (3, Operator.SOFTMAX, {}, (Task.CLASSIFICATION, 3, True)),
        (3, Operator.LOG_SOFTMAX, {}, (Task.CLASSIFICATION, 3, False)),
        (3, None, {"y": LABELS}, (Task.CLASSIFICATION, 3, False)),
        (3, None, {"objective": "classification"}, (Task.CLASSIFICATION, 3, False)),
        (1, Operator.LOGISTIC, {}, (Task.CLASSIFICATION, 2, True)),
        (3, Operator.LOGISTIC, {}, (Task.MULTI_LABEL, 3, True)),
        (3, Operator.LOGISTIC, {"y": FRACTIONS}, (Task.REGRESSION, 0, False)),
        (1, None, {"y": LABELS}, (Task.REGRESSION, 0, False)),
        (5, Operator.LOGISTIC, {"y": NOTHING}, (Task.RECONSTRUCTION, 0, False)),
    ],
)
def test_task_follows_from_the_ending_and_the_targets(units, ending, options, expected) -> None:
    output = imported(perceptron(5, units, ending=ending), **options).card.output
    assert (output.task, output.classes, output.probabilities) == expected


def test_output_in_the_shape_of_the_input_autoencodes_if_the_data_is_unknown() -> None:
    assert imported(perceptron(5, 2, 5)).card.autoencoder


def test_scores_without_a_softmax_or_targets_are_a_regression_with_a_note() -> None:
    assert any("set --objective classification" in note for note in imported(perceptron(5, 3)).notes)


def test_reconstruction_of_another_shape_is_rejected() -> None:
    with pytest.raises(ConfigError, match="same shape as the input"):
        imported(perceptron(5, 3), objective="reconstruction")


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("units", "ending", "y", "task"),
    [(1, None, LABELS % 2, "regression"), (4, Operator.LOGISTIC, None, "multi_label"), (5, None, None, "autoencoder")],
)
def test_every_inferred_task_is_named_in_a_note(units, ending, y, task) -> None:
    assert any(task in note for note in imported(perceptron(5, units, ending=ending), y=y).notes)


@pytest.mark.parametrize(
    ("shape", "y", "task"),
    [
        ((4, 4, 1), np.eye(8, dtype=np.uint8)[None], Task.CLASSIFICATION),
        ((4, 4, 1), np.eye(4)[None, ..., None], Task.CLASSIFICATION),
        ((4, 4, 3), 2 * np.eye(8, dtype=np.uint8)[None], Task.CLASSIFICATION),
        ((4, 4, 1), 7 * np.eye(4, dtype=np.uint8)[None], Task.REGRESSION),
    ],
)
def test_masks_of_any_size_make_a_segmentation(shape, y, task) -> None:
    assert _infer_task(shape, "", y, mirrors_input=False) is task
