"""A model's card says whether its output layer was trained before FleetFed first got it."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.deployed import DIGITS_INT8, imported
from fleetfed_testing.small_graphs import append, graph_of

import fleetfed
from fleetfed.models import zoo
from fleetfed.models.export.graph import Operator
from fleetfed.models.loader import load_model
from fleetfed.models.pytorch.tensors import build_from_tensors
from fleetfed.shared.model.arrival import with_arrival
from fleetfed.shared.model.recipe import recipe_of

PICTURES = np.random.default_rng(1).random((64, 8, 8, 1), np.float32)
LABELS = np.arange(64) % 10


def trained(*shape: int) -> Any:
    return np.random.default_rng(1).normal(0, 0.5, shape).astype(np.float32)


def uniform(bound: float, *shape: int) -> Any:
    return np.random.default_rng(1).uniform(-bound, bound, shape).astype(np.float32)


@pytest.mark.parametrize("name", zoo.MODEL_NAMES)
def test_a_built_in_model_did_not_arrive_trained(name: str) -> None:
    assert not zoo.load_card(name).arrived_trained


@pytest.mark.long_cases
@pytest.mark.parametrize(("options", "expected"), [({}, True), ({"add_classes": 1}, True), ({"classes": 3}, False)])
def test_an_imported_model_can_forget_unless_its_head_is_new(options: dict[str, int], expected: bool) -> None:
    card = imported(DIGITS_INT8.read_bytes(), **options).card
    assert (card.arrived_trained, recipe_of(card).has_momentum) == (expected, not expected)


@pytest.mark.long
def test_a_model_that_rehearses_arrived_trained_but_cannot_forget() -> None:
    card = imported(DIGITS_INT8.read_bytes(), examples=PICTURES, rehearse=True).card
    assert (card.arrived_trained, recipe_of(card).has_momentum) == (True, True)


@pytest.mark.parametrize(("head", "expected"), [(uniform(0.2, 10, 32), False), (trained(10, 32), True)])
def test_an_imported_trained_base_counts_only_with_a_trained_head(head: Any, expected: bool) -> None:
    graph = graph_of(1, 64)
    dense = {"options": "FullyConnected"}
    hidden = append(graph, Operator.FULLY_CONNECTED, 0, trained(32, 64), trained(32), shape=(1, 32), **dense)
    append(graph, Operator.FULLY_CONNECTED, hidden, head, -1, shape=(1, 10), **dense)
    assert imported(graph).card.arrived_trained is expected


@pytest.mark.parametrize(
    ("tensors", "classes", "expected"),
    [
        ({"w": trained(64, 10), "b": trained(10)}, 10, True),
        ({"w": trained(64, 10), "b": np.zeros(10)}, 10, False),
        ({"w": np.zeros((64, 10))}, 10, False),
        ({"w": trained(64, 1), "b": trained(1)}, 0, True),
        ({"w": trained(64, 1), "b": np.zeros(1)}, 0, False),
        ({"fc.weight": uniform(1 / 8, 2, 64), "fc.bias": uniform(1 / 8, 2)}, 0, False),
        (
            {"base.weight": trained(64, 8), "fc.weight": uniform(1 / 8, 10, 64), "fc.bias": uniform(1 / 8, 10)},
            10,
            False,
        ),
    ],
)
def test_named_tensors_arrive_trained_unless_the_output_layer_is_new(
    tensors: dict[str, Any], classes: int, expected: bool
) -> None:
    _, card = build_from_tensors(tensors, name="custom", classes=classes)
    assert card.arrived_trained is expected


def test_a_new_adapter_under_a_frozen_head_arrives_trained() -> None:
    file, card = build_from_tensors({"up.weight": np.zeros((64, 4)), "up.bias": np.zeros(64)}, name="a", classes=10)
    assert not card.arrived_trained
    assert with_arrival(file, replace(card, local_base=bytes(32))).arrived_trained


@pytest.mark.tensorflow
@pytest.mark.parametrize("use_bias", [True, False])
def test_a_keras_model_arrives_trained_only_while_it_has_its_fitted_head(use_bias: bool) -> None:
    import keras

    keras.utils.set_random_seed(1)
    base = [keras.Input((64,)), keras.layers.Dense(16, activation="relu", use_bias=use_bias)]

    def with_new_head() -> Any:
        model = keras.Sequential([*base, keras.layers.Dense(10, activation="softmax", use_bias=use_bias)])
        model.compile(keras.optimizers.Adam(0.01), "sparse_categorical_crossentropy")
        return model

    model = with_new_head()
    assert not fleetfed.build(model).card.arrived_trained
    model.fit(PICTURES.reshape(64, 64), LABELS, epochs=10, verbose=0)
    assert fleetfed.build(model).card.arrived_trained
    assert not fleetfed.build(with_new_head()).card.arrived_trained


@pytest.mark.long
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(("model", "expected"), [("digits", False), (DIGITS_INT8, True)])
def test_training_saving_and_adding_classes_never_change_the_answer(
    model: str | Path, expected: bool, tmp_path: Path
) -> None:
    devices = [(PICTURES, LABELS)] * 3
    start = fleetfed.build(model)
    run = fleetfed.simulate(start, devices, rounds=1, progress=False, allow_low_score=True)
    continued = fleetfed.simulate(run, devices, rounds=1, progress=False, allow_low_score=True)
    saved = continued.save(tmp_path / "trained.tflite")
    assert load_model(saved).card.arrived_trained is expected
    assert load_model(saved, add_classes=1).card.arrived_trained is expected
