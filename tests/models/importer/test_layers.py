from __future__ import annotations

import numpy as np
from fleetfed_testing.deployed import imported, run_as_application
from fleetfed_testing.small_graphs import append, graph_of, numbers

from fleetfed.models.export.graph import Operator, encode
from fleetfed.shared.model.ordinary.write_back import write_back
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.model.table import read_weights, write_weights


def test_vector_that_is_added_to_a_matrix_product_learns_as_its_bias_and_is_written_back() -> None:
    graph = graph_of(1, 5)
    product = append(graph, Operator.BATCH_MATMUL, 0, numbers(5, 3), shape=(1, 3), options="BatchMatMul")
    append(graph, Operator.ADD, product, numbers(3), shape=(1, 3), options="Add")
    original, x = encode(graph.model), numbers(4, 5)
    built = imported(original)
    assert {slot.name for slot in built.card.tensors} == {"batch_matmul_0/right", "batch_matmul_0/bias"}
    trained = bytearray(built.data)
    write_weights(trained, built.card.table, read_weights(trained, built.card.table) + np.float32(0.5))
    found = run_as_application(write_back(bytes(trained), built.card).data, x)
    np.testing.assert_allclose(found.reshape(4, 3), Model(bytes(trained), built.card).infer(x), atol=1e-5)
