"""Reworked files hold nothing twice and mean the same; `zoo` ships one."""

from __future__ import annotations

import numpy as np
import pytest
from ai_edge_litert import schema_py_generated as schema
from ai_edge_litert.compiled_model import CompiledModel
from fleetfed_testing import linear_models

from fleetfed.models import zoo
from fleetfed.models.assembly import flatfile
from fleetfed.models.assembly.encoding import as_hashable, encode
from fleetfed.models.autodiff.graph import File, Graph
from fleetfed.models.autodiff.tensor import Tensor
from fleetfed.shared.model.runtime.installed import make_interpreter
from fleetfed.shared.model.runtime.interpreter import Model


def parse(data):
    return schema.ModelT.InitFromObj(schema.Model.GetRootAsModel(data, 0))


@pytest.mark.long
def test_flatbuffer_round_trips_through_parse_and_encode():
    data = zoo.load("digits").data
    assert as_hashable(parse(encode(parse(data)))) == as_hashable(parse(data))


@pytest.mark.long
def test_infer_is_the_first_subgraph_and_no_subgraph_is_duplicated():
    model = parse(zoo.load("digits").data)
    assert [each.signatureKey for each in model.signatureDefs if each.subgraphIndex == 0] == [b"infer"]
    graphs = [as_hashable(graph) for graph in model.subgraphs]
    assert len(set(graphs)) == len(graphs)


@pytest.mark.long
def test_signatures_that_train_share_most_operators():
    model = parse(zoo.load("digits").data)
    graphs = {each.signatureKey: model.subgraphs[each.subgraphIndex] for each in model.signatureDefs}
    descent, adam = ([as_hashable(each) for each in graphs[name].operators] for name in (b"train_sgd", b"train_adam"))
    assert len(set(descent) & set(adam)) > 0.7 * len(set(descent))


@pytest.mark.long
def test_batch_matmul_with_a_single_matrix_is_flattened_to_two_dimensions():
    model = parse(zoo.load("digits").data)
    products = [
        [len(graph.tensors[tensor].shape) for tensor in operator.inputs]
        for graph in model.subgraphs
        for operator in graph.operators
        if flatfile.kind_of(model, operator) == schema.BuiltinOperator.BATCH_MATMUL
    ]
    assert [2, 2] in products
    assert [3, 2] not in products
    assert [4, 2] not in products


def test_tensor_at_risk_of_in_place_overwrite_becomes_a_graph_output():
    # Two reshapes of tensor 0: the product writes into the first view, and the sum then reads the second.
    model, graph = schema.ModelT(), schema.SubGraphT()
    builtins = schema.BuiltinOperator
    kinds = (builtins.RESHAPE, builtins.MUL, builtins.ADD)
    model.operatorCodes = [schema.OperatorCodeT() for _ in kinds]
    for code, kind in zip(model.operatorCodes, kinds, strict=True):
        code.builtinCode = code.deprecatedBuiltinCode = kind
    graph.operators = []
    for code, inputs, output in ((0, [0], 1), (0, [0], 2), (1, [1, 3], 4), (2, [2, 3], 5)):
        operator = schema.OperatorT()
        operator.opcodeIndex, operator.inputs, operator.outputs = code, np.array(inputs), np.array([output])
        graph.operators.append(operator)
    graph.outputs = [4, 5]
    flatfile.protect_views(model, graph)
    assert graph.outputs == [4, 5, 0]
    # Instead of the second view, the sum reads the tensor itself.
    graph.operators[3].inputs = np.array([0, 3])
    graph.outputs = [4, 5]
    flatfile.protect_views(model, graph)
    assert graph.outputs == [4, 5, 0]
    # Nothing reads it any more.
    del graph.operators[3]
    graph.outputs = [4]
    flatfile.protect_views(model, graph)
    assert graph.outputs == [4]


def test_signatures_list_the_protected_outputs():
    model = parse(linear_models.classifier().data)
    for signature in model.signatureDefs:
        assert [end.tensorIndex for end in signature.outputs] == list(model.subgraphs[signature.subgraphIndex].outputs)
    (evaluate,) = (each for each in model.signatureDefs if each.signatureKey == b"evaluate")
    assert len(evaluate.outputs) > len(["loss", "score"])


def test_compiled_model_of_litert_runs_a_file_with_protected_outputs():
    built = linear_models.classifier()
    x = linear_models.CENTERS[:1]
    compiled = CompiledModel.from_buffer(built.data)
    infer = compiled.get_signature_index("infer")
    inputs, outputs = compiled.create_input_buffers(infer), compiled.create_output_buffers(infer)
    inputs[0].write(x)
    compiled.run_by_index(infer, inputs, outputs)
    with Model(built.data, built.card) as model:
        np.testing.assert_allclose(outputs[0].read(5, np.float32), model.infer(x)[0], rtol=1e-5)


def test_model_does_not_copy_protected_outputs():
    built = linear_models.classifier()
    with Model(built.data, built.card) as model:
        results = model._run("evaluate", x=linear_models.CENTERS, y=np.arange(5, dtype=np.int32), w=np.ones(5, "f4"))
    assert results.keys() == {"loss", "score"}
    assert results["score"] == 5


def test_first_subgraph_gets_a_copy_because_applications_take_each_output_for_a_result():
    file = File()
    graph = Graph(file, None)
    flat = Tensor.of(graph, graph.input("x", (6,), batched=True)) * 2.0
    scaled = flat.reshape(-1, 2, 3) * np.array([1.0, 2.0, 3.0])
    result = (flat + scaled.reshape(-1, 6)).value
    graph.add_signature("infer", ["x"], {"scores": result})
    graph.add_signature("evaluate", ["x"], {"scores": result})
    data = file.encode()

    model = parse(data)
    kinds = [[flatfile.kind_of(model, operator) for operator in each.operators] for each in model.subgraphs]
    assert [each.count(schema.BuiltinOperator.MAXIMUM) for each in kinds] == [1, 0]
    x = np.arange(18, dtype=np.float32).reshape(3, 6)
    for signature, outputs in (("infer", 1), ("evaluate", 2)):
        results = make_interpreter(model_content=data, delegate=False).get_signature_runner(signature)(x=x)
        assert len(results) == outputs
        np.testing.assert_array_equal(results["scores"], x * [4, 6, 8, 4, 6, 8])
