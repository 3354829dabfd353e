"""Covers the import of FOMO files, their loss, and the protection of their other classes."""

from dataclasses import replace

import numpy as np
import pytest
from fleetfed_testing.deployed import imported
from fleetfed_testing.object_detectors import NAMES, fomo, model
from fleetfed_testing.small_graphs import Writer, numbers

from fleetfed.shared.errors import ConfigError, RemoteProtocolError
from fleetfed.shared.model.card import Task
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.wire.metric import Metric
from tests.models.importer.objects.test_families import X, Y, f1_of, released, trained


@pytest.mark.long
def test_named_class_learns_and_an_unlabeled_one_is_still_found() -> None:
    built = imported(fomo(sees=[1]), train_classes=["0"], input_range=(0, 1))
    file = trained(built, Y * (Y[..., :1] == 0))
    assert f1_of(built, built.data, 0) < 0.1 < 0.8 < f1_of(built, file, 0)
    assert f1_of(built, file, 1) == f1_of(built, built.data, 1) > 0.8


def test_loss_counts_each_center_five_times_and_not_its_neighbors() -> None:
    built = model("fomo")
    expected = 0.0
    for candidates, target in zip(released(built, built.data).infer(X), Y, strict=True):
        for label in (0, 2):
            scores = candidates[:, 4 + label].reshape(4, 4)
            is_far = np.ones((4, 4), bool)
            for column, row in (target[(target[:, 0] == label) & (target[:, 3] > 0), 1:3] * 4).astype(int):
                is_far[max(row - 1, 0) : row + 2, max(column - 1, 0) : column + 2] = False
                expected -= 0.5 * np.log(scores[row, column])
            expected -= 0.1 * np.log(1 - scores[is_far]).sum()
    with Model(built.data, built.card) as runtime:
        assert runtime.evaluate(X, Y).loss_sum == pytest.approx(expected, rel=1e-3)


@pytest.mark.long
def test_class_cannot_take_the_cells_of_another_one_that_looks_the_same() -> None:
    """A third of the green squares are labeled red. Without the protection, all of them would become red."""
    built = imported(fomo(sees=[1]), train_classes=["0"], input_range=(0, 1))
    y = Y * (Y[..., :1] == 1) * (np.arange(len(Y)) % 3 == 0)[:, None, None]
    y[..., 0] = 0
    assert f1_of(built, trained(built, y.astype(np.float32)), 1) == f1_of(built, built.data, 1) > 0.8


def test_objective_classification_trains_all_classes_and_judges_objects() -> None:
    card = imported(fomo(), objective="classification", class_names=("background", *NAMES)).card
    assert (card.objects.names, card.objects.trained, card.compared_metric) == (NAMES, (0, 1, 2), Metric.F1)


def grid_model(cell: int, hidden: int) -> tuple[Writer, int]:
    """Return a gray model of 64 x 32 pixels with one class, and its logits."""
    write, cells = Writer(1, 32, 64, 1), (1, 32 // cell, 64 // cell)
    weights = numbers(hidden, 1, 1, 1), numbers(hidden)
    x = write("CONV_2D", 0, *weights, shape=(*cells, hidden), options="Conv2D", strideW=cell, strideH=cell)
    weights = numbers(2, 1, 1, hidden) / 10, numbers(2)
    logits = write("CONV_2D", x, *weights, shape=(*cells, 2), options="Conv2D", strideW=1, strideH=1)
    write("SOFTMAX", logits, shape=(*cells, 2), options="Softmax", beta=1.0)
    return write, logits


@pytest.mark.long_cases
@pytest.mark.parametrize(("cell", "hidden", "grid"), [(8, 5, (4, 8)), (16, 32, (2, 4)), (4, 5, None)])
def test_other_cell_sizes_need_edge_impulses_head(cell, hidden, grid) -> None:
    objects = imported(grid_model(cell, hidden)[0].graph).card.objects
    assert (objects and objects.grid) == grid


def test_logits_as_the_output_train_a_coarse_segmentation() -> None:
    write, logits = grid_model(8, 5)
    assert imported(write.graph, outputs=[str(logits)], objective="classification").card.task is Task.CLASSIFICATION


@pytest.mark.parametrize(
    ("options", "message"),
    [({}, r"\(FOMO\).*--train-class"), ({"add_classes": 1}, "rename"), ({"objective": "regression"}, "are fixed")],
)
def test_options_that_do_not_fit_are_rejected(options, message) -> None:
    with pytest.raises(ConfigError, match=message):
        imported(fomo(), **options)


@pytest.mark.parametrize("change", [{"grid": (4, 5)}, {"grid": (16,)}, {"has_objectness": True}])
def test_card_whose_grid_does_not_fit_its_output_is_invalid(change) -> None:
    card = model("fomo").card
    with pytest.raises(RemoteProtocolError, match="`objects` does not fit"):
        replace(card, outputs=(replace(card.output, objects=replace(card.objects, **change)),)).validate()
