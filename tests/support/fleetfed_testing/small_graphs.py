"""Small .tflite graphs that are put together by hand, and trained versions of the built-in models."""

from __future__ import annotations

from typing import Any

import numpy as np
from ai_edge_litert import schema_py_generated as schema

from fleetfed.models import zoo
from fleetfed.models.export.graph import Graph, encode, interpreter_of
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.table import write_weights


def graph_of(*shape: int) -> Graph:
    """Return a graph without operators, whose input is tensor 0."""
    model, body, signature = schema.ModelT(), schema.SubGraphT(), schema.SignatureDefT()
    body.tensors, body.operators, body.inputs, body.outputs = [_tensor(shape)], [], [0], [0]
    signature.signatureKey, signature.inputs, signature.outputs = b"infer", [], []
    model.version, model.buffers, model.operatorCodes = 3, [schema.BufferT()], []
    model.subgraphs, model.signatureDefs = [body], [signature]
    return Graph(model, 0)


def append(graph: Graph, kind: int, *inputs: Any, shape: tuple[int, ...], options: str = "") -> int:
    """Add an operator, and return its result, which becomes the graph's output.

    Args:
        graph: changed in place.
        kind: one of `Operator`.
        inputs: numbers of tensors, or arrays for constants.
        shape: of the result.
        options: name of the operator's table of options, such as ``Add``.
    """
    operator = schema.OperatorT()
    operator.opcodeIndex = graph.code(kind, 1)
    operator.inputs = [each if isinstance(each, int) else graph.add_constant(each) for each in inputs]
    result = len(graph.body.tensors)
    operator.outputs, graph.body.outputs = [result], [result]
    if options:
        operator.builtinOptions = getattr(schema, f"{options}OptionsT")()
        operator.builtinOptionsType = getattr(schema.BuiltinOptions, f"{options}Options")
    graph.body.tensors.append(_tensor(shape))
    graph.body.operators.append(operator)
    return result


class Writer:
    """Writes an ordinary file operator by operator. Its input is tensor 0, of the given shape."""

    def __init__(self, *shape: int) -> None:
        self.graph = graph_of(*shape)
        self.graph.model.signatureDefs = []

    def __call__(self, kind: str, *inputs: Any, shape: tuple[int, ...], options: str = "", **values: Any) -> int:
        """Append an operator. An input is a tensor's number or the values of a constant."""
        listed = [each if isinstance(each, int) else np.asarray(each) for each in inputs]
        code = getattr(schema.BuiltinOperator, kind)
        result = append(self.graph, code, *listed, shape=shape, options=options)
        if kind == "BROADCAST_TO":
            self.graph.model.operatorCodes[-1].version = 2  # The runtimes have no version 1.
        for name, value in values.items():
            setattr(self.graph.body.operators[-1].builtinOptions, name, value)
        return result

    def retype(self, tensor: int, dtype: str) -> int:
        """Give a tensor another type, such as ``INT32``, and return it."""
        self.graph.body.tensors[tensor].type = getattr(schema.TensorType, dtype)
        return tensor

    def quantize(self, tensor: int, scale: float, zero: int) -> int:
        """Make a tensor int8, and return it."""
        grid = schema.QuantizationParametersT()
        grid.scale, grid.zeroPoint = [scale], [zero]
        self.graph.body.tensors[tensor].quantization = grid
        return self.retype(tensor, "INT8")

    def state(self, *shape: int) -> int:
        """Add the variable tensor of a recurrent operator."""
        tensor = schema.TensorT()
        tensor.shape, tensor.isVariable = list(shape), True
        self.graph.body.tensors.append(tensor)
        return len(self.graph.body.tensors) - 1


def kinds(graph: Graph) -> list[int]:
    """Return the kind of each operator, in order."""
    return [graph.kind(each) for each in graph.body.operators]


def compute(graph: Graph, x: Any) -> Any:
    """Return the graph's first output, as the runtime computes it."""
    interpreter = interpreter_of(encode(graph.model))
    interpreter.allocate_tensors()
    interpreter.set_tensor(graph.body.inputs[0], x)
    interpreter.invoke()
    return interpreter.get_tensor(graph.body.outputs[0])


def numbers(*shape: int) -> Any:
    """Return float32 values of both signs, always the same for a shape."""
    return np.random.default_rng(shape).normal(size=shape).astype(np.float32)


def _tensor(shape: tuple[int, ...]) -> Any:
    tensor = schema.TensorT()
    tensor.shape = list(shape)
    return tensor


def trained(name: str, seed: int = 1) -> tuple[bytes, ModelCard]:
    """Return a built-in model whose weights are all different from zero, biases too."""
    ready = zoo.load(name)
    data = bytearray(ready.data)
    weights = np.random.default_rng(seed).normal(scale=0.2, size=ready.card.parameters).astype(np.float32)
    write_weights(data, ready.card.table, weights)
    return bytes(data), ready.card
