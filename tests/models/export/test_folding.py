"""What depends on constants alone is computed when the file is exported."""

from __future__ import annotations

import numpy as np
import pytest
from ai_edge_litert import schema_py_generated as schema
from fleetfed_testing.small_graphs import append, compute, graph_of, kinds, numbers

from fleetfed.models import zoo
from fleetfed.models.export import folding
from fleetfed.models.export.compare import predict
from fleetfed.models.export.graph import Graph, Operator, parse
from fleetfed.models.export.inference import make_inference_file
from fleetfed.shared.errors import ConfigError


@pytest.mark.tensorflow
@pytest.mark.filterwarnings("ignore")
def test_loops_that_share_a_body_keep_their_own_weights():
    import keras

    from fleetfed.models.builder import build

    keras.utils.set_random_seed(1)
    layers = [keras.layers.Bidirectional(keras.layers.LSTM(12)), keras.layers.Dense(3, activation="softmax")]
    data = build(keras.Sequential([keras.Input((16, 4)), *layers]), name="both_ways").data
    x = np.random.default_rng(1).normal(size=(3, 16, 4)).astype(np.float32)
    small = make_inference_file(data)
    assert np.allclose(predict(small, x), predict(data, x), atol=1e-5)
    assert len(small) < len(data) / 2


def test_chain_of_constant_operations_is_folded_into_one_constant() -> None:
    graph = graph_of(1, 3)
    squared = append(graph, Operator.MUL, numbers(3), numbers(3), shape=(3,), options="Mul")
    append(graph, Operator.ADD, 0, append(graph, Operator.NEG, squared, shape=(3,)), shape=(1, 3), options="Add")
    assert folding.fold(graph, unpack=False)
    assert kinds(graph) == [Operator.ADD]
    np.testing.assert_allclose(compute(graph, numbers(1, 3)), numbers(1, 3) - numbers(3) ** 2, atol=1e-6)


@pytest.mark.parametrize(("unpack", "left"), [(False, [Operator.DEQUANTIZE, Operator.ADD]), (True, [Operator.ADD])])
def test_float16_weights_are_dequantized_only_on_request(unpack: bool, left: list[int]) -> None:
    graph = graph_of(2)
    weights = append(graph, Operator.DEQUANTIZE, np.array([0.5, 2], np.float16), shape=(2,))
    graph.model.operatorCodes[0].version = 3
    append(graph, Operator.ADD, 0, weights, shape=(2,), options="Add")
    folding.fold(graph, unpack=unpack)
    assert kinds(graph) == left
    assert compute(graph, np.ones(2, np.float32)).tolist() == [1.5, 3]


def test_graph_that_reads_its_input_shape_is_folded_to_batch_size_one() -> None:
    graph = graph_of(1, 3)
    append(graph, Operator.RESHAPE, 0, append(graph, Operator.SHAPE, 0, shape=(2,), options="Shape"), shape=(1, 3))
    assert not folding.fold(graph, unpack=False)
    assert kinds(graph) == [Operator.RESHAPE]
    assert compute(graph, numbers(1, 3)).tolist() == numbers(1, 3).tolist()


def test_only_loop_invariant_constants_are_removed_from_the_loop_state() -> None:
    graph = graph_of(3)
    body, condition = graph_of(3).body, graph_of(3).body
    graph.model.subgraphs += [body, condition]
    for inner in (body, condition):
        inner.tensors, inner.inputs = [schema.TensorT() for _ in range(4)], [0, 1, 2]
    # The state is the input, a counter that begins as a constant, and a weight. Only the counter changes.
    body.outputs = [0, 3, 2]
    append(graph, Operator.WHILE, 0, np.zeros(1, np.int32), numbers(3), shape=(3,), options="While")
    (loop,) = graph.body.operators
    loop.builtinOptions.bodySubgraphIndex, loop.builtinOptions.condSubgraphIndex = 1, 2
    loop.outputs += [4, 5]
    graph.body.tensors += [schema.TensorT(), schema.TensorT()]
    folding.hoist_loop_constants(graph)
    assert (loop.inputs, loop.outputs, body.inputs, body.outputs, condition.inputs) == (
        [0, 1],
        [3, 4],
        [0, 1],
        [0, 3],
        [0, 1],
    )
    for index, tensor in ((0, 5), (1, 2), (2, 2)):
        np.testing.assert_array_equal(Graph(graph.model, index).constant(tensor), numbers(3))


@pytest.mark.long
def test_variable_without_values_raises_config_error() -> None:
    model = parse(zoo.load("digits").data)
    (infer,) = (each for each in model.signatureDefs if each.signatureKey == b"infer")
    with pytest.raises(ConfigError, match="no values for variable"):
        folding.read_variables(Graph(model, infer.subgraphIndex), {})
