"""A first model with random weights reaches applications only if an operator names it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from fleetfed_testing.coordinator_harness import World, plain_rounds
from fleetfed_testing.deployed import DIGITS_INT8, changed, imported, perceptron
from fleetfed_testing.scripted_gateway import ScriptedGateway
from fleetfed_testing.small_graphs import append, graph_of
from fleetfed_testing.small_models import small_model, write_model

from fleetfed.models import zoo
from fleetfed.models.export.graph import Operator
from fleetfed.models.pytorch.tensors import build_from_tensors
from fleetfed.shared.model.table import read_weights, write_weights
from fleetfed.shared.model.untrained import is_untrained
from fleetfed.shared.wire.messages import Command
from tests.cloud_coordinator.coordinator.releasing import named
from tests.cloud_coordinator.coordinator.round.test_guard import ScriptedEvaluator, judged_by, rounds


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    """A coordinator whose first model has the zero bias of a new Keras layer."""
    made = World(tmp_path, autostart=False, no_model=True, rounds=plain_rounds(weight_cap=50))
    path, (file, card) = write_model(tmp_path / "new"), small_model()
    bias = card.tensors[-1]
    path.write_bytes(file[: bias.offset] + bytes(4 * bias.size) + file[bias.end :])
    assert (await made.publish(path)).error == ""
    yield made
    await made.close()


@pytest.fixture
async def north(world: World) -> ScriptedGateway:
    gateway = ScriptedGateway(world.fleet, "north", ["a", "b", "c"])
    gateway.correct = 9
    await world.join(gateway)
    return gateway


@pytest.mark.parametrize("name", ["digits", "wrist"])
def test_a_built_in_model_is_untrained_until_its_weights_change(name: str) -> None:
    model = zoo.load(name)
    assert is_untrained(model.data, model.card)
    file = bytearray(model.data)
    weights = read_weights(file, model.card.table)
    step = np.random.default_rng(1).normal(0, 1e-4, weights.size).astype(np.float32)
    write_weights(file, model.card.table, weights + step)
    assert not is_untrained(bytes(file), model.card)


@pytest.mark.parametrize(("step", "untrained"), [(0.0, True), (0.01, False)])
def test_a_pytorch_layer_is_untrained_while_it_fills_its_initial_range(step: float, untrained: bool) -> None:
    rng = np.random.default_rng(1)
    shapes = {"head.weight": (10, 64), "head.bias": (10,)}
    tensors = {name: rng.uniform(-1 / 8, 1 / 8, shape) + rng.normal(0, step, shape) for name, shape in shapes.items()}
    file, card = build_from_tensors(
        {name: each.astype(np.float32) for name, each in tensors.items()}, name="head", classes=10
    )
    assert is_untrained(file, card) == untrained


@pytest.mark.parametrize(
    ("mean", "offset", "untrained"), [(0.0, 0.0, True), (0.1, 0.0, False), (0.0, 0.1, False), (0.0, None, False)]
)
def test_a_custom_initializer_is_untrained_while_its_normalization_has_seen_no_data(mean, offset, untrained):
    rng = np.random.default_rng(1)
    tensors = {
        "norm.running_mean": rng.normal(0, mean, 64),
        "norm.running_var": np.ones(64),
        "head.weight": rng.normal(0, (2 / 64) ** 0.5, (10, 64)),
        "head.bias": rng.uniform(-1 / 8, 1 / 8, 10),
    }
    if offset is not None:
        tensors["norm.bias"] = rng.normal(0, offset, 64)
    file, card = build_from_tensors(
        {name: each.astype(np.float32) for name, each in tensors.items()}, name="net", classes=10
    )
    assert (is_untrained(file, card), card.counts_as_trained) == (untrained, not untrained)


@pytest.mark.parametrize(("first", "last", "untrained"), [(0.0, 0.0, True), (0.1, 0.1, True), (0.1, 0.11, False)])
def test_a_list_of_unnamed_arrays_is_untrained_while_its_bias_is_constant(
    first: float, last: float, untrained: bool
) -> None:
    kernel = np.random.default_rng(1).normal(size=(64, 10)).astype(np.float32)
    tensors = {"0000.float32": kernel, "0001.float32": np.linspace(first, last, 10, dtype=np.float32)}
    assert is_untrained(*build_from_tensors(tensors, name="client", classes=10)) == untrained


@pytest.mark.long_cases
@pytest.mark.parametrize(("options", "untrained"), [({}, False), ({"add_classes": 1}, False), ({"classes": 3}, True)])
def test_an_imported_model_is_trained_unless_its_head_is_new(options: dict[str, int], untrained: bool) -> None:
    built = imported(DIGITS_INT8.read_bytes(), **options)
    assert is_untrained(built.data, built.card) == untrained


def test_an_imported_model_with_initial_weights_and_no_bias_is_untrained() -> None:
    graph, kernel = graph_of(1, 64), np.random.default_rng(1).uniform(-0.2, 0.2, (10, 64)).astype(np.float32)
    append(graph, Operator.FULLY_CONNECTED, 0, kernel, -1, shape=(1, 10), options="FullyConnected")
    built = imported(graph)
    assert is_untrained(built.data, built.card)


def keras_kernel(rng, outputs: int, inputs: int):
    return rng.uniform(-1, 1, (outputs, inputs)) * np.sqrt(6 / (inputs + outputs)), None


def he_normal_kernel(rng, outputs: int, inputs: int):
    values = rng.normal(size=20 * outputs * inputs)
    return values[np.abs(values) < 2][: outputs * inputs].reshape(outputs, -1) * np.sqrt(2 / inputs) / 0.8796, None


def pytorch_layer(rng, outputs: int, inputs: int):
    return rng.uniform(-1, 1, (outputs, inputs)) / np.sqrt(inputs), rng.uniform(-1, 1, outputs) / np.sqrt(inputs)


def trained_layer(rng, outputs: int, inputs: int):
    return rng.normal(size=(outputs, inputs)), rng.normal(size=outputs)


def trained_kernel(rng, outputs: int, inputs: int):
    return rng.normal(size=(outputs, inputs)), None


@pytest.mark.long_cases
@pytest.mark.parametrize("units", [(4, 16, 2), (40, 30, 3)])
@pytest.mark.parametrize(
    ("base", "head", "untrained"),
    [
        (keras_kernel, keras_kernel, True),
        (he_normal_kernel, he_normal_kernel, True),
        (pytorch_layer, pytorch_layer, True),
        (trained_layer, keras_kernel, True),
        (trained_layer, trained_layer, False),
        (trained_kernel, trained_kernel, False),
    ],
)
def test_the_first_release_and_the_card_agree_on_a_small_import(units, base, head, untrained: bool) -> None:
    graph, last, rng = graph_of(1, units[0]), 0, np.random.default_rng(1)
    for make, inputs, outputs in zip((base, head), units, units[1:], strict=False):
        kernel, bias = make(rng, outputs, inputs)
        weights = kernel.astype(np.float32), -1 if bias is None else bias.astype(np.float32)
        last = append(graph, Operator.FULLY_CONNECTED, last, *weights, shape=(1, outputs), options="FullyConnected")
    built = imported(graph, objective="classification")
    assert is_untrained(built.data, built.card) is untrained
    assert built.card.arrived_trained is not untrained
    learned = changed(built, lambda weights: weights + rng.normal(size=weights.size).astype(np.float32))
    assert not is_untrained(learned, built.card)


def test_named_tensors_that_arrive_untrained_are_not_released_either() -> None:
    file, card = build_from_tensors({"w": np.eye(4), "b": np.zeros(4)}, name="custom", classes=4)
    assert (card.arrived_trained, is_untrained(file, card)) == (False, True)


async def test_the_first_release_is_a_trained_version(world: World, north: ScriptedGateway) -> None:
    await rounds(world, north, 1)
    assert named(world) == [], "only the random version has a score"
    await rounds(world, north, 1)
    assert named(world) == [3]
    await world.ask(Command.RELEASE_ROLLBACK)
    assert (await world.ask(Command.RELEASE_ROLLBACK)).error == "nothing_before"
    assert named(world) == [2]


@pytest.mark.long
async def test_a_version_that_still_guesses_is_not_the_first_release(world: World, north: ScriptedGateway) -> None:
    north.correct = 2
    await rounds(world, north, 3)
    assert named(world) == []
    assert "version 3 was rejected, because its accuracy" in str(
        (await world.ask(Command.ROUND_STATUS)).result["warnings"]
    )


@pytest.mark.long_cases
@pytest.mark.parametrize(("accuracy", "released"), [(0.21, []), (0.6, [2])])
async def test_a_published_model_is_not_released_if_it_guesses_on_the_validation_set(
    world: World, tmp_path: Path, accuracy: float, released: list[int]
) -> None:
    judged_by(world, ScriptedEvaluator(accuracy))
    await world.publish(write_model(tmp_path / "other", seed=2))
    assert named(world) == released


@pytest.mark.long
async def test_a_model_trained_elsewhere_is_released_and_is_a_rollback_target(
    world: World, north: ScriptedGateway, tmp_path: Path
) -> None:
    await world.publish(write_model(tmp_path / "trained", seed=2))
    assert named(world) == [2]
    await rounds(world, north, 1)
    assert named(world) == [3]
    await world.ask(Command.RELEASE_ROLLBACK)
    assert named(world) == [2]


@pytest.mark.parametrize(("largest_bias", "expected"), [(0.17, True), (0.7, False)])
def test_a_small_imported_head_that_looks_uniform_is_judged_by_its_bias(largest_bias: float, expected: bool) -> None:
    built = imported(perceptron(32, 3))
    kernel, file = np.tile(np.linspace(-0.3, 0.3, 32), 3), bytearray(built.data)
    write_weights(file, built.card.table, np.append(kernel, [0.05, -largest_bias, 0.1]).astype(np.float32))
    # An import that devices standardize does not carry its original.
    card = replace(built.card, origin=None, arrived_trained=False, is_pretrained=False)
    assert is_untrained(bytes(file), card) is expected
