"""Reworked files hold nothing twice and mean the same; `zoo` ships one."""

from __future__ import annotations

import numpy as np
import pytest
from ai_edge_litert import schema_py_generated as schema

from fleetfed.models import zoo
from fleetfed.models.assembly import flatfile
from fleetfed.models.assembly.encoding import as_hashable, encode


def parse(data):
    return schema.ModelT.InitFromObj(schema.Model.GetRootAsModel(data, 0))


@pytest.mark.long
def test_flatbuffer_round_trips_through_parse_and_encode():
    data = zoo.load("digits").data
    assert as_hashable(parse(encode(parse(data)))) == as_hashable(parse(data))


def test_infer_is_the_first_subgraph_and_no_subgraph_is_duplicated():
    model = parse(zoo.load("digits").data)
    assert [each.signatureKey for each in model.signatureDefs if each.subgraphIndex == 0] == [b"infer"]
    graphs = [as_hashable(graph) for graph in model.subgraphs]
    assert len(set(graphs)) == len(graphs)


def test_signatures_that_train_share_most_operators():
    model = parse(zoo.load("digits").data)
    graphs = {each.signatureKey: model.subgraphs[each.subgraphIndex] for each in model.signatureDefs}
    descent, adam = ([as_hashable(each) for each in graphs[name].operators] for name in (b"train_sgd", b"train_adam"))
    assert len(set(descent) & set(adam)) > 0.7 * len(set(descent))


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
