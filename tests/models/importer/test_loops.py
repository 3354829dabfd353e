"""Files with the loops of Keras 3's recurrent layers. `tests/vectors/make_loop_models.py` has converted them."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.deployed import changed, imported, loop_model, run_as_application, with_custom_operator
from fleetfed_testing.small_graphs import numbers

import fleetfed
from fleetfed.cli.app import run
from fleetfed.models.export.graph import Graph, Operator, encode, parse
from fleetfed.models.importer.loops import may_run_forever
from fleetfed.models.importer.original import predict
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.ordinary.write_back import write_back
from fleetfed.shared.model.runtime.interpreter import Model

X = numbers(24, 6, 2)
X[::2, 4:] = 0  # The masked model skips these steps.


def parts_of(name: str) -> tuple[Graph, Graph, Graph]:
    """Return the main subgraph, the condition and the body of a file with one loop."""
    model = parse(loop_model(name))
    return Graph(model, 0), Graph(model, 1), Graph(model, 2)


def replace_input(operator: Any, position: int, tensor: int) -> None:
    operator.inputs = [*operator.inputs[:position], tensor, *operator.inputs[position + 1 :]]


def set_steps(condition: Graph, steps: int) -> None:
    for comparison in condition.operators(Operator.LESS):
        condition.make_constant(comparison.inputs[1], np.array(steps, np.int32))


@pytest.mark.parametrize(
    ("name", "tolerance"),
    [
        ("lstm", 1e-5),
        ("classifier", 1e-5),
        ("sequence", 1e-5),
        ("masked", 1e-5),
        ("called_twice", 1e-5),
        ("float16", 2e-3),
        ("stacked", 0.02),
    ],
)
def test_written_back_file_is_the_original_with_the_trained_models_answers(name: str, tolerance: float) -> None:
    original = loop_model(name)
    built = imported(original)
    assert built.card.runs_written_back
    assert write_back(built.data, built.card).data == original

    trained = changed(built, lambda weights: weights + numbers(len(weights)) / 10)
    written = write_back(trained, built.card).data
    with Model(trained, built.card) as model:
        expected = model.infer(X)
    assert len(written) == len(original)
    assert next(Graph(parse(written), 0).operators(Operator.WHILE))
    np.testing.assert_allclose(run_as_application(written, X), expected, atol=tolerance)
    assert np.abs(run_as_application(original, X) - expected).max() > 3 * tolerance


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "parameters"), [("lstm", 117), ("classifier", 43), ("called_twice", 105), ("float16", 245)]
)
def test_every_weight_of_the_keras_model_learns(name: str, parameters: int) -> None:
    built = imported(loop_model(name))
    assert built.card.parameters == parameters
    assert not any("No bias learns" in note for note in built.notes)


@pytest.mark.long
def test_export_after_training_gives_the_original_file_with_a_lower_error(tmp_path: Path) -> None:
    original = loop_model("stacked")
    (tmp_path / "model.tflite").write_bytes(original)
    x = numbers(400, 6, 2)
    y = x[:, -2:, 0].mean(1, keepdims=True)
    devices = [(x[:150], y[:150]), (x[150:300], y[150:300])]
    trained = fleetfed.simulate(tmp_path / "model.tflite", devices, 5, learning_rate=0.003, progress=False)
    trainable = trained.save(tmp_path / "trainable.tflite")
    assert run(["model", "export", str(trainable), "--out", str(tmp_path / "new.tflite")]) == 0
    exported = (tmp_path / "new.tflite").read_bytes()
    before, after = (np.mean((run_as_application(file, x[300:]) - y[300:]) ** 2) for file in (original, exported))
    assert len(exported) == len(original)
    assert after < before / 2


def test_added_class_and_rehearsal_keep_the_loop(tmp_path: Path) -> None:
    np.savez(tmp_path / "examples.npz", x=X)
    options = {"add_classes": 1, "last_layers": 3, "examples": tmp_path / "examples.npz", "rehearse": True}
    built = imported(loop_model("classifier"), **options)
    trained = changed(built, lambda weights: weights + numbers(len(weights)) / 10)
    scores = run_as_application(write_back(trained, built.card).data, X)
    assert scores.shape == (len(X), 4)
    with Model(trained, built.card) as model:
        np.testing.assert_allclose(scores, model.infer(X), atol=1e-5)


@pytest.mark.long
def test_file_with_a_custom_operator_after_its_loop_is_scored_up_to_the_chosen_tensor() -> None:
    main, _, _ = parts_of("lstm")
    scores = int(main.body.outputs[0])
    main.model.signatureDefs = []
    built = imported(with_custom_operator(main, "Decoder"), outputs=[str(scores)])
    answers = predict(write_back(built.data, built.card).data, built.card, X)
    np.testing.assert_allclose(answers, run_as_application(loop_model("lstm"), X), atol=1e-5)


@pytest.mark.parametrize(
    ("name", "message"),
    [("stateful", "keeps a streaming state"), ("flex", "is a Flex operator.*convert the model with batch_size=1")],
)
def test_other_recurrent_file_is_rejected_with_a_way_out(name: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        imported(loop_model(name))


def never_ends(main: Graph, condition: Graph, body: Graph) -> None:
    for counter in list(body.operators(Operator.ADD))[:2]:
        replace_input(counter, 1, body.add_constant(np.array(0, np.int32)))


def overflows(main: Graph, condition: Graph, body: Graph) -> None:
    for counter in list(body.operators(Operator.ADD))[:2]:
        replace_input(counter, 1, body.add_constant(np.array(-(2**31), np.int32)))


def has_too_many_steps(main: Graph, condition: Graph, body: Graph) -> None:
    set_steps(condition, 257)


def never_runs(main: Graph, condition: Graph, body: Graph) -> None:
    set_steps(condition, 0)


def depends_on_the_input(main: Graph, condition: Graph, body: Graph) -> None:
    replace_input(next(condition.operators(Operator.LESS)), 1, condition.body.inputs[-1])


def holds_itself(main: Graph, condition: Graph, body: Graph) -> None:
    body.body.operators[-1].opcodeIndex = next(main.operators(Operator.WHILE)).opcodeIndex


def holds_random_numbers(main: Graph, condition: Graph, body: Graph) -> None:
    next(body.operators(Operator.TANH)).opcodeIndex = body.code(Operator.RANDOM_UNIFORM, 1)


def has_main_as_its_body(main: Graph, condition: Graph, body: Graph) -> None:
    next(main.operators(Operator.WHILE)).builtinOptions.bodySubgraphIndex = 0


def overwrites_its_counter(main: Graph, condition: Graph, body: Graph) -> None:
    next(body.operators(Operator.TANH)).outputs = [body.body.outputs[0]]


def grows_its_state(main: Graph, condition: Graph, body: Graph) -> None:
    body.body.tensors[body.body.outputs[3]].shape = [2, 4]


def has_a_huge_tensor(main: Graph, condition: Graph, body: Graph) -> None:
    body.body.tensors[next(body.operators(Operator.TANH)).outputs[0]].shape = [1 << 15, 1 << 15]


def has_too_many_operators(main: Graph, condition: Graph, body: Graph) -> None:
    set_steps(condition, 256)
    (loop,) = main.operators(Operator.WHILE)
    main.body.operators[1:1] = [loop, loop]


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("change", "message"),
    [
        (never_ends, "does not end within 256 steps"),
        (overflows, "does not count to a fixed number"),
        (has_too_many_steps, "does not end within 256 steps"),
        (never_runs, "never runs"),
        (depends_on_the_input, "does not count to a fixed number"),
        (holds_itself, "holds another loop"),
        (holds_random_numbers, "holds RANDOM_UNIFORM"),
        (has_main_as_its_body, "has no valid subgraph"),
        (overwrites_its_counter, "is corrupt"),
        (grows_its_state, "changes the shape of its state"),
        (has_a_huge_tensor, "values, and the limit is 16,777,216"),
        (has_too_many_operators, "operators, and the limit is 16,000"),
    ],
)
def test_other_loop_is_rejected_before_it_runs(change: Callable[[Graph, Graph, Graph], None], message: str) -> None:
    main, condition, body = parts_of("lstm")
    change(main, condition, body)
    with pytest.raises(ConfigError, match=message):
        imported(main)


def test_loop_that_collects_its_items_in_another_order_is_rejected() -> None:
    main, _, body = parts_of("sequence")
    join = body.producers()[int(body.body.outputs[2])]
    join.inputs = join.inputs[::-1].copy()
    with pytest.raises(ConfigError, match="give other answers when they are unrolled"):
        imported(encode(main.model))


def test_whole_file_may_run_forever_only_if_its_loops_steps_cannot_be_counted() -> None:
    main, condition, body = parts_of("lstm")
    assert not may_run_forever(encode(main.model))
    never_ends(main, condition, body)
    assert may_run_forever(encode(main.model))
