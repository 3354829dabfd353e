"""One table gives a model's default training, whatever its file's format."""

from dataclasses import replace

import numpy as np
import pytest
from fleetfed_testing.command_line import call
from fleetfed_testing.deployed import DIGITS_INT8, digits, imported, perceptron, without_blends

from fleetfed.models import zoo
from fleetfed.models.export.graph import Operator
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.compiled import OptimizerSettings
from fleetfed.shared.model.recipe import Rehearsed, recipe_of, start_of
from fleetfed.shared.model.start import Layer, Source, Start, guess_start, layers_of
from fleetfed.shared.model.untrained import is_untrained
from fleetfed.shared.wire.messages import Optimizer

DIGITS = DIGITS_INT8.read_bytes()
RNG = np.random.default_rng(1)


def row_of(card):
    recipe = recipe_of(card)
    rate = recipe.optimizer and recipe.optimizer.learning_rate
    return rate, recipe.rehearsal, recipe.is_paced, recipe.has_momentum, recipe.releases_ties


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("options", "row"),
    [
        ({}, (1e-4, Rehearsed.BLENDS, True, False, False)),
        ({"last_layers": 1}, (1e-3, Rehearsed.BLENDS, True, False, False)),
        ({"add_classes": 1}, (0.03, Rehearsed.BLENDS, False, False, False)),
        ({"examples": digits(0, 64)[0], "rehearse": True}, (1e-4, Rehearsed.EXAMPLES, False, True, True)),
        ({"classes": 3}, (1e-4, Rehearsed.NOTHING, False, True, True)),
        ({"classes": 3, "last_layers": 1}, (1e-3, Rehearsed.NOTHING, False, True, True)),
        ({"start": "random"}, (1e-3, Rehearsed.NOTHING, False, True, True)),
        ({"batch_size": 1}, (1e-4, Rehearsed.NOTHING, False, False, False)),
    ],
    ids=lambda value: ",".join(value) if isinstance(value, dict) else "",
)
def test_an_import_gets_the_row_of_its_start(options, row):
    assert row_of(imported(DIGITS, **options).card) == row


@pytest.mark.parametrize(
    ("units", "ending", "row"),
    [
        (1, Operator.LOGISTIC, (1e-4, Rehearsed.BLENDS, True, False, False)),
        (3, Operator.LOGISTIC, (1e-4, Rehearsed.BLENDS, False, False, False)),
        (3, None, (1e-4, Rehearsed.NOTHING, False, False, True)),
    ],
    ids=["two classes", "several labels", "regression"],
)
def test_a_trained_model_gets_the_row_of_its_task(units, ending, row):
    assert row_of(imported(perceptron(5, 8, units, ending=ending)).card) == row


def test_a_model_that_is_already_built_trains_as_before():
    built = imported(DIGITS)
    earlier = replace(built.card, follows_recipe=False)
    assert row_of(earlier) == (1e-4, Rehearsed.BLENDS, False, False, False)
    assert row_of(replace(earlier, optimizer=None)) == (None, Rehearsed.BLENDS, False, False, False)
    assert row_of(without_blends(built).card) == (1e-4, Rehearsed.NOTHING, False, False, False)
    assert row_of(zoo.load_card("digits"))[1:] == (Rehearsed.NOTHING, False, True, True)


def test_a_compiled_optimizer_replaces_the_pace():
    compiled = OptimizerSettings(optimizer=Optimizer.SGD, learning_rate=0.2)
    card = replace(imported(DIGITS).card, optimizer=compiled, follows_recipe=False)
    assert row_of(card) == (0.2, Rehearsed.BLENDS, False, False, False)


def test_a_stated_start_replaces_the_guess():
    graph = perceptron(40, 3, ending=Operator.SOFTMAX)
    kernel, bias = graph.body.operators[0].inputs[1:]
    graph.make_constant(kernel, RNG.uniform(-0.3, 0.3, (3, 40)).astype(np.float32))
    graph.make_constant(bias, np.zeros(3, np.float32))
    guessed, stated = imported(graph), imported(graph, start="trained")
    assert (start_of(guessed.card), is_untrained(guessed.data, guessed.card)) == (Start.RANDOM, True)
    assert (start_of(stated.card), is_untrained(stated.data, stated.card)) == (Start.TRAINED, False)
    assert recipe_of(stated.card).measures_rate


@pytest.mark.parametrize("options", [{"start": "pretrained"}, {"start": "trained", "classes": 3}])
def test_an_impossible_start_is_rejected(options):
    with pytest.raises(ConfigError, match="`start`"):
        imported(DIGITS, **options)


def test_model_check_prints_the_row(capsys):
    _, facts = call(capsys, "model", "check", str(DIGITS_INT8))
    assert [facts[key] for key in ("start", "optimizer", "steps", "rehearsal", "server_optimizer")] == [
        "trained",
        "Adam at a measured rate",
        "at least 48",
        "blends",
        "FedAvg",
    ]


def keras_layer(name, inputs, outputs, *, is_trained):
    kernel = RNG.uniform(-1, 1, (inputs, outputs)) * np.sqrt(6 / (inputs + outputs))
    noise = 0.1 * is_trained
    return {f"{name}/kernel": RNG.normal(kernel, noise), f"{name}/bias": RNG.normal(0, noise, outputs)}


def pytorch_layer(name, inputs, outputs, *, is_trained):
    kernel, bias = (RNG.uniform(-1, 1, shape) / np.sqrt(inputs) for shape in ((outputs, inputs), outputs))
    return {f"{name}.weight": RNG.normal(kernel, 0.1 * is_trained), f"{name}.bias": bias}


@pytest.mark.parametrize("make", [keras_layer, pytorch_layer])
@pytest.mark.parametrize(
    ("base", "head", "start"),
    [(False, False, Start.RANDOM), (True, False, Start.NEW_HEAD), (True, True, Start.TRAINED)],
)
def test_the_same_weights_start_alike_in_their_framework_and_converted(make, base, head, start):
    layers = make("base", 64, 32, is_trained=base), make("head", 32, 10, is_trained=head)
    assert guess_start(layers_of((layers[0] | layers[1]).items(), {10}, is_named=True)) is start
    converted = [
        Layer(
            kernel.T if make is keras_layer else kernel, bias if bias.any() else None, len(bias) == 10, Source.CONVERTER
        )
        for kernel, bias in (layer.values() for layer in layers)
    ]
    assert guess_start(converted) is start


@pytest.mark.parametrize("outputs", [2, 4])
@pytest.mark.parametrize("growth", [1.2, 1.5, 2, 2.5])
def test_a_small_head_without_a_bias_is_trained_once_it_leaves_its_own_frameworks_range(outputs, growth):
    kernel = np.linspace(-growth, growth, outputs * 32).reshape(outputs, 32) / np.sqrt(32)
    tensors = pytorch_layer("base", 20, 32, is_trained=True) | {"head.weight": kernel}
    assert guess_start(layers_of(tensors.items(), {outputs}, is_named=True)) is Start.TRAINED


def test_a_depthwise_kernel_is_not_the_head_of_a_model_with_one_output():
    depthwise = RNG.uniform(-1, 1, (3, 3, 16, 1)) * np.sqrt(6 / (9 * 17))
    tensors = {
        "depthwise/kernel": depthwise,
        "norm/beta": RNG.normal(size=16),
        **keras_layer("head", 16, 1, is_trained=True),
    }
    assert guess_start(layers_of(tensors.items(), {1}, is_named=True)) is Start.TRAINED


@pytest.mark.parametrize(("is_trained", "start"), [(False, Start.RANDOM), (True, Start.TRAINED)])
def test_the_other_layers_decide_if_a_single_bias_may_be_a_constant(is_trained, start):
    tensors = keras_layer("base", 20, 32, is_trained=is_trained) | keras_layer("head", 32, 1, is_trained=is_trained)
    tensors["head/bias"] = np.array([np.log(0.01)])
    assert guess_start(layers_of(tensors.items(), {1}, is_named=True)) is start


def test_model_check_takes_a_stated_start(capsys):
    _, facts = call(capsys, "model", "check", str(DIGITS_INT8), "--start-as", "new-head")
    assert (facts["start"], facts["rehearsal"]) == ("new-head", "none")
