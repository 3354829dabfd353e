import re
from pathlib import Path

import numpy as np
import pytest
from fleetfed_testing.deployed import DIGITS_INT8, add_input, dense, digits, imported, perceptron, run_as_application
from fleetfed_testing.small_graphs import Writer, append, graph_of, numbers

import fleetfed
from fleetfed.models.export.graph import Operator, encode
from fleetfed.models.importer.normalization import takes_only_pictures
from fleetfed.models.importer.rules import OPERATOR_RULES
from fleetfed.sdk.run import Run
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import Input, Task
from fleetfed.shared.model.pixels import UNIT_PIXEL_RANGE, UNKNOWN_PIXEL_RANGE
from fleetfed.shared.model.runtime.interpreter import Adam, Model

ORIGINAL = DIGITS_INT8.read_bytes()


@pytest.mark.long
def test_int8_file_takes_real_values_and_answers_as_the_original() -> None:
    built, (x, _) = imported(ORIGINAL), digits(600, 700)
    assert built.card.inputs[0].range == pytest.approx((0, 1))
    assert (built.card.task, built.card.classes) == (Task.CLASSIFICATION, 10)
    assert np.abs(Model(built.data, built.card).infer(x) - run_as_application(ORIGINAL, x)).mean() < 0.003


@pytest.mark.long
def test_the_same_file_and_options_give_the_same_bytes() -> None:
    assert imported(ORIGINAL) == imported(ORIGINAL)


@pytest.mark.long
def test_examples_restore_a_normalization_that_changes_no_answer() -> None:
    x, _ = digits(0, 64)
    folded, restored = imported(ORIGINAL), imported(ORIGINAL, examples=x)
    assert (len(folded.card.statistics), len(restored.card.statistics)) == (0, 4)
    expected = Model(folded.data, folded.card).infer(x)
    assert Model(restored.data, restored.card).infer(x) == pytest.approx(expected, abs=1e-4)


@pytest.mark.parametrize(
    ("shape", "pixels", "is_picture"),
    [
        ((32, 32, 3), UNKNOWN_PIXEL_RANGE, True),
        ((3, 120, 160), UNKNOWN_PIXEL_RANGE, True),
        ((28, 28, 1), UNIT_PIXEL_RANGE, True),
        ((28, 28, 1), UNKNOWN_PIXEL_RANGE, False),
        ((48, 64), UNIT_PIXEL_RANGE, True),
        ((100, 6), None, False),
        ((32, 32), UNKNOWN_PIXEL_RANGE, False),
        ((128, 3, 1), UNIT_PIXEL_RANGE, False),
        ((1, 128, 3), UNKNOWN_PIXEL_RANGE, False),
        ((100, 9, 1), UNIT_PIXEL_RANGE, False),
        ((49, 40, 1), UNKNOWN_PIXEL_RANGE, False),
    ],
)
def test_sensor_windows_and_spectrograms_are_not_pictures(shape, pixels, is_picture) -> None:
    assert takes_only_pictures([Input(name="x", shape=shape, pixels=pixels)]) == is_picture


def sensor_classifier() -> bytes:
    """Return a one-dimensional convolution over 32 readings of three channels, and a dense layer."""
    write = Writer(1, 1, 32, 3)
    strides = {"strideW": 1, "strideH": 1, "padding": 0}
    features = write("CONV_2D", 0, numbers(4, 1, 3, 3), numbers(4), shape=(1, 1, 32, 4), options="Conv2D", **strides)
    flat = write("RESHAPE", features, np.array([1, 128], np.int32), shape=(1, 128))
    write("SOFTMAX", dense(write.graph, flat, 3), shape=(1, 3), options="Softmax", beta=1.0)
    return encode(write.graph.model)


@pytest.mark.long
def test_examples_give_a_sensor_model_no_normalization_but_are_rehearsed() -> None:
    graph, x = sensor_classifier(), numbers(64, 1, 32, 3)
    plain, rehearsing = imported(graph, examples=x), imported(graph, examples=x, rehearse=True)
    assert not plain.card.statistics + rehearsing.card.statistics
    assert "The examples only verify the import" in " ".join(plain.notes)
    assert "converter has folded" not in " ".join(imported(graph).notes)
    assert rehearsing.card.rehearsal is not None


@pytest.mark.long
def test_examples_in_a_smaller_unit_get_a_note() -> None:
    x, y = digits(0, 64)
    assert "check that the data uses the same unit" in " ".join(imported(ORIGINAL, examples=x / 255).notes)
    assert "In the examples" not in " ".join(imported(ORIGINAL, examples=(x, y)).notes)


def test_examples_of_another_shape_are_rejected_as_on_a_device() -> None:
    with pytest.raises(ConfigError, match=r"examples have shape \(5,\), but the model expects \(8, 8, 1\)"):
        imported(ORIGINAL, examples=np.zeros((9, 5), np.float32))


def test_filters_of_very_different_lengths_learn_at_the_same_relative_rate() -> None:
    graph, lengths = graph_of(1, 30), np.array([[0.02], [0.02], [0.02], [20.0]], np.float32)
    kernel = numbers(4, 30) * lengths
    hidden = append(graph, Operator.FULLY_CONNECTED, 0, kernel, numbers(4), shape=(1, 4), options="FullyConnected")
    dense(graph, hidden, 2)
    built = imported(graph)
    model = Model(built.data, built.card)
    before = model.get_weights()[:120].reshape(4, 30)
    model.train_epoch(numbers(16, 30), numbers(16, 2), optimizer=Adam(lr=1e-3), order=np.arange(16))
    moved = np.linalg.norm(model.get_weights()[:120].reshape(4, 30) - before, axis=1) / np.linalg.norm(before, axis=1)
    assert moved.max() < 2 * moved.min()


@pytest.mark.long
def test_uniform_random_weights_get_a_higher_learning_rate_than_trained_ones() -> None:
    graph = perceptron(20, 20, 10)
    trained = imported(graph).card.optimizer
    for operator in graph.body.operators:
        shape = graph.body.tensors[operator.inputs[1]].shape
        graph.make_constant(operator.inputs[1], np.random.default_rng(0).uniform(-0.3, 0.3, shape).astype(np.float32))
        graph.make_constant(operator.inputs[2], np.zeros(shape[0], np.float32))
    rates = [each.learning_rate for each in (trained, imported(graph).card.optimizer) if each]
    assert rates == [1e-4, 1e-3]


def test_last_layers_leave_a_frozen_base_whose_features_give_the_same_answers() -> None:
    graph = perceptron(400, 300, 8, 3, ending=Operator.SOFTMAX)
    built, x = imported(graph, last_layers=1), numbers(5, 400)
    model = Model(built.data, built.card)
    assert built.card.features
    assert (built.card.parameters, built.card.features.size) == (8 * 3 + 3, 8)
    assert model.infer(model.after_base(x)) == pytest.approx(run_as_application(encode(graph.model), x), abs=1e-5)
    packed = imported(graph, last_layers=1, frozen="int8")
    original = len(encode(graph.model))
    assert len(packed.data) - original < (len(built.data) - original) / 3


@pytest.mark.long
def test_autoencoder_with_a_frozen_base_keeps_its_input_as_the_target() -> None:
    built, x = imported(perceptron(400, 300, 8, 400), last_layers=1), numbers(40, 400)
    assert built.card.features
    assert built.card.features.inputs == ("x",)
    run = fleetfed.simulate(Run(model=built.data, card=built.card), [x[:20], x[20:]], 1, workers=1, progress=False)
    assert run.history[0]["outcome"] == "committed"


@pytest.mark.long
def test_several_inputs_and_outputs_learn_their_own_tasks() -> None:
    graph = graph_of(1, 6)
    graph.body.tensors[0].name = "serving_default_shape:0"
    other = add_input(graph, "serving_default_rate:0", 1, 4)
    joined = append(graph, Operator.ADD, dense(graph, 0, 9), dense(graph, other, 9), shape=(1, 9), options="Add")
    kind, size = dense(graph, joined, 3), dense(graph, joined, 2)
    graph.body.tensors[kind].name, graph.body.tensors[size].name = "kind", "size"
    graph.body.outputs = [kind, size]
    x = {"shape": numbers(64, 6), "input_rate_1": numbers(64, 4)}
    y = {"kind": x["shape"][:, :3].argmax(1), "size": x["input_rate_1"][:, :2]}
    built = imported(graph, y=y)
    assert [each.name for each in built.card.inputs] == list(x)
    assert [each.task for each in built.card.outputs] == [Task.CLASSIFICATION, Task.REGRESSION]
    start = Run(model=built.data, card=built.card)
    run = fleetfed.simulate(start, [(x, y)] * 2, 3, learning_rate=0.03, epochs=4, workers=1, progress=False)
    assert run.evaluate(x, y)["loss"] < start.evaluate(x, y)["loss"] / 2


def test_bias_that_two_layers_share_stays_frozen_and_is_reported() -> None:
    graph = perceptron(5, 4, 4)
    first, second = graph.body.operators
    second.inputs[2] = first.inputs[2]
    built = imported(graph)
    assert [slot.name for slot in built.card.tensors] == ["fully_connected_0/kernel", "fully_connected_1/kernel"]
    assert any("No bias learns in 2 layers" in note for note in built.notes)


def test_weight_that_is_not_finite_is_rejected() -> None:
    graph = perceptron(5, 2)
    graph.make_constant(graph.body.operators[0].inputs[1], np.full((2, 5), np.nan, np.float32))
    with pytest.raises(ConfigError, match=r"the kernel of operator 0 \(FULLY_CONNECTED.* has NaN"):
        imported(graph)


def test_guide_lists_exactly_the_operators_that_have_a_rule() -> None:
    guide = (Path(__file__).parents[3] / "docs/how-to/tflite.md").read_text()
    table = guide.partition("## Supported operators")[2].partition("Any other")[0]
    assert set(re.findall(r"`(\w+)`", table)) == set(OPERATOR_RULES)
