"""Forward passes with constant weights give the results of the file's own graphs, and run in XNNPACK."""

from __future__ import annotations

import numpy as np
import pytest
from fleetfed_testing.deployed import DIGITS_INT8, changed, digits, imported
from fleetfed_testing.small_graphs import trained

from fleetfed.shared.errors import LocalProtocolError
from fleetfed.shared.model.probe import random_examples
from fleetfed.shared.model.runtime import constant_graph, forward
from fleetfed.shared.model.runtime.constant_graph import ConstantGraph
from fleetfed.shared.model.runtime.installed import make_interpreter
from fleetfed.shared.model.runtime.interpreter import Adam, Model
from fleetfed.shared.model.table import read_weights


@pytest.fixture(autouse=True)
def small_models_count(monkeypatch):
    monkeypatch.setattr(constant_graph, "MIN_MULTIPLICATIONS", 1)
    monkeypatch.setattr(forward, "_graphs", {})


@pytest.fixture(scope="module")
def built():
    return imported(DIGITS_INT8.read_bytes())


@pytest.fixture(params=["imported", "digits", "wrist"])
def model(request, built):
    return (built.data, built.card) if request.param == "imported" else trained(request.param)


def kernels_are_constant(file):
    from ai_edge_litert import schema_py_generated as schema

    parsed = schema.ModelT.InitFromPackedBuf(file, 0)
    body = parsed.subgraphs[0]
    codes = {operator: parsed.operatorCodes[operator.opcodeIndex].builtinCode for operator in body.operators}
    kernels = [body.tensors[each.inputs[1]] for each, code in codes.items() if code == schema.BuiltinOperator.CONV_2D]
    assert kernels
    return [parsed.buffers[kernel.buffer].data is not None for kernel in kernels]


def test_every_kernel_becomes_a_constant(model):
    file, _ = model
    assert not any(kernels_are_constant(file))
    assert all(kernels_are_constant(ConstantGraph.find(file, "infer").write(file)))


def test_the_runner_has_started_xnnpack(built):
    runner = forward.open_runner(ConstantGraph.find(built.data, "infer"), built.data, threads=1)
    assert "DELEGATE" in [operator["op_name"] for operator in runner._interpreter._get_ops_details()]


def test_results_follow_the_weights_through_setting_and_training(model):
    file, card = model
    x, y = random_examples(card, card.batch + 3), np.arange(card.batch + 3, dtype=np.int32) % card.classes
    other = read_weights(file, card.table) * np.float32(1.1)
    results = {}
    for constants in (False, True):
        with Model(file, card, constants=constants) as opened:
            seen = [opened.infer(x)]
            given = other.copy()
            opened.set_weights(given)
            given[:] = 0
            seen += [opened.infer(x), opened.evaluate(x, y)[:2], opened.get_weights()]
            opened.train_epoch(x, y, optimizer=Adam(lr=0.01), order=np.arange(len(x)))
            seen += [opened.infer(x), opened.get_weights()]
            opened.set_weights(other)
            results[constants] = [*seen, opened.infer(x)]
    assert not np.allclose(results[True][1], results[True][4], atol=1e-3)
    for with_constants, with_variables in zip(results[True], results[False], strict=True):
        assert np.allclose(with_constants, with_variables, atol=1e-4)


def test_reused_model_gives_exactly_the_results_of_a_new_one(built, tmp_path):
    x, y = digits(0, 20)
    file = changed(built, lambda weights: weights * np.float32(0.9))
    (path := tmp_path / "model.tflite").write_bytes(file)
    with Model(built.data, built.card) as reused, Model(path, built.card) as new:
        reused.train_epoch(x, y, optimizer=Adam(), order=np.arange(20))
        reused.set_weights(read_weights(file, built.card.table))
        reused.get_weights()
        path.unlink()
        assert reused.infer(x).tobytes() == new.infer(x).tobytes()
        assert reused.evaluate(x, y) == new.evaluate(x, y)


def test_one_pass_gives_the_evaluation_and_the_outputs(model):
    file, card = model
    x, y = random_examples(card, card.batch + 3), np.zeros(card.batch + 3, np.int32)
    with Model(file, card) as opened:
        evaluation, outputs = opened.evaluate_and_infer(x, y)
        assert evaluation == opened.evaluate(x, y)
        assert np.allclose(outputs, opened.infer(x), atol=1e-6)


def test_closed_model_runs_nothing(built):
    with Model(built.data, built.card) as opened:
        opened.infer(x := random_examples(built.card, 1))
    with pytest.raises(LocalProtocolError, match="closed"):
        opened.infer(x)


def test_signature_that_changes_variables_or_is_small_keeps_its_graph(built, monkeypatch):
    assert ConstantGraph.find(built.data, "train_adam") is None
    assert ConstantGraph.find(built.data, "unknown") is None
    monkeypatch.setattr(constant_graph, "MIN_MULTIPLICATIONS", 500_000)
    assert ConstantGraph.find(built.data, "infer") is None


def test_new_file_takes_any_number_of_examples(built):
    run = make_interpreter(
        model_content=ConstantGraph.find(built.data, "infer").write(built.data)
    ).get_signature_runner()
    x, _ = digits(0, 5)
    name = built.card.inputs[0].name
    assert np.allclose(run(**{name: x})["scores"][:2], run(**{name: x[:2]})["scores"], atol=1e-6)


@pytest.mark.long
def test_corrupt_file_raises_only_value_errors(built):
    rng = np.random.default_rng(1)
    graph = ConstantGraph.find(built.data, "infer")
    tables = np.concatenate(graph.vectors[1:])
    rejected = 0
    for _ in range(150):
        file = bytearray(built.data)
        for position in rng.choice(tables, 3) + rng.integers(-16, 48, 3):
            file[position] = rng.integers(256)
        try:
            if found := ConstantGraph.find(bytes(file), "infer"):
                found.write(bytes(file))
        except ValueError:
            rejected += 1
    assert 0 < rejected < 150
