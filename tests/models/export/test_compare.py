"""Exported files are measured on the same examples, whatever type they compute in."""

from __future__ import annotations

from pathlib import Path

import numpy as np
from ai_edge_litert import schema_py_generated as schema
from fleetfed_testing.small_graphs import append, graph_of

from fleetfed.models import zoo
from fleetfed.models.export.compare import Comparison, predict
from fleetfed.models.export.graph import Operator, encode
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.wire.metric import Metric, Score


def test_a_score_pairs_each_example_with_its_own_label(tmp_path: Path) -> None:
    ready = zoo.load("digits")
    data, card = ready.data, ready.card
    x = np.eye(64, dtype=np.float32)[:60:3].reshape(20, *card.input_shape)
    with Model(data, card) as model:
        y = model.infer(x).argmax(axis=1)
    assert len(set(y)) > 1
    y[:5] = (y[:5] + 1) % 10
    np.savez(tmp_path / "examples.npz", x=x, y=y)
    assert Comparison(DataConfig(path=tmp_path / "examples.npz"), card).score(data) == Score(Metric.ACCURACY, 0.75)


def test_int8_predict_quantizes_saturates_and_dequantizes_floats() -> None:
    graph = graph_of(1, 4)
    result = append(graph, Operator.RESHAPE, 0, np.array([1, 4], np.int32), shape=(1, 4))
    signature = graph.model.signatureDefs[0]
    for index, ends in ((0, signature.inputs), (result, signature.outputs)):
        tensor, end = graph.body.tensors[index], schema.TensorMapT()
        tensor.type, tensor.quantization = schema.TensorType.INT8, schema.QuantizationParametersT()
        tensor.quantization.scale, tensor.quantization.zeroPoint = [0.5], [10]
        end.name, end.tensorIndex = b"x", index
        ends.append(end)
    found = predict(encode(graph.model), np.array([[0.3, -1.2, 1000, -1000]], np.float32))
    assert found.tolist() == [[0.5, -1.0, (127 - 10) / 2, (-128 - 10) / 2]]
