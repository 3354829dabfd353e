"""Copy a file with each loop replaced by its steps, so that the later stages never see a loop.

The copy exists only during the import. Its main subgraph begins with the tensors of all the original's subgraphs, in
order. So each weight has the index by which `read_weight` finds it in the original.
"""

from __future__ import annotations

import copy
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from ai_edge_litert import schema_py_generated as schema

from fleetfed.models.assembly.flatfile import needed_operators
from fleetfed.models.export.graph import Graph, Operator, encode_aligned
from fleetfed.models.importer.loops import Loop, find_loops
from fleetfed.models.importer.network import ABSENT_TENSOR, WHILE, Network, parse_original, read_network


@dataclass(frozen=True, slots=True, kw_only=True)
class Unrolled:
    """A file without loops before its chosen outputs.

    Attributes:
        data: the file. It is the original if that had no such loops.
        network: the part of it that computes the chosen outputs.
        loops: the loops that were replaced.
    """

    data: bytes
    network: Network
    loops: Sequence[Loop]


def unroll(data: bytes, network: Network) -> Unrolled:
    """Replace the loops of a network, which is the part of the file ``data`` that computes the chosen outputs.

    Raises:
        ConfigError: a loop cannot be unrolled, or all of them together are too large.
    """
    if not any(node.kind == WHILE for node in network.nodes):
        return Unrolled(data=data, network=network, loops=())
    model = parse_original(data)
    loops = find_loops(model, network)
    graph = Graph(model, 0)
    constants = _move_constants(graph, {loop.subgraph for loop in loops})
    used = {int(tensor) for operator in graph.body.operators for tensor in _inputs_of(operator)}
    used.update(map(int, graph.body.outputs), network.outputs.values())
    loop_by_number = {loop.node.number: loop for loop in loops}
    operators = []
    for number, operator in enumerate(graph.body.operators):
        if loop := loop_by_number.get(number):
            steps = _write_steps(graph, loop, constants[loop.subgraph])
            # An unused operator that reads a weight would freeze it.
            operators += needed_operators(steps, used.intersection(loop.node.outputs))
        else:
            operators.append(operator)
    graph.body.operators = operators
    unrolled = encode_aligned(model)
    return Unrolled(data=unrolled, network=read_network(unrolled).ending_at(network.outputs), loops=loops)


def _move_constants(graph: Graph, bodies: Collection[int]) -> dict[int, dict[int, int]]:
    """Append an entry for each tensor of the other subgraphs. Return the new indices of each body's constants."""
    constants: dict[int, dict[int, int]] = {index: {} for index in bodies}
    first_copies: dict[object, int] = {}
    for index, subgraph in enumerate(graph.model.subgraphs[1:], 1):
        for number, tensor in enumerate(subgraph.tensors or ()):
            new_number = _add_tensor(graph, schema.TensorT())
            content = graph.model.buffers[tensor.buffer].data
            if index not in bodies or content is None or not len(content):
                continue
            # A layer that is called twice has two loops with the same bytes, which must train as one weight.
            # Quantized copies stay apart, and thus frozen, because each has its own scales.
            key: object = (index, number)
            if tensor.quantization is None or tensor.quantization.scale is None:
                key = (tensor.buffer, tensor.type, tuple(() if tensor.shape is None else tensor.shape))
            if key not in first_copies:
                first_copies[key] = new_number
                graph.body.tensors[new_number] = tensor
            constants[index][number] = first_copies[key]
    return constants


def _write_steps(graph: Graph, loop: Loop, constants: dict[int, int]) -> list[Any]:
    """Return operators that compute the loop's outputs from its inputs, and add their tensors to the graph."""
    body = graph.model.subgraphs[loop.subgraph]
    operators = []
    # `loop.node` skips the DEQUANTIZE of a float16 constant, which the runtime needs.
    states = list(map(int, graph.body.operators[loop.node.number].inputs))
    items: dict[int, list[int]] = {position: [] for position in loop.sequences}
    for _ in range(loop.steps):
        numbers = {ABSENT_TENSOR: ABSENT_TENSOR} | constants | dict(zip(map(int, body.inputs), states, strict=True))
        for template in body.operators or ():
            operator = copy.copy(template)
            operator.inputs = [numbers[tensor] for tensor in _inputs_of(template)]
            operator.outputs = [_add_tensor(graph, body.tensors[tensor]) for tensor in template.outputs]
            numbers.update(zip(map(int, template.outputs), operator.outputs, strict=True))
            operators.append(operator)
        states = [numbers[tensor] for tensor in body.outputs]
        for position, item in loop.sequences.items():
            items[position].append(numbers[item])
    for position, (state, output) in enumerate(zip(states, loop.node.outputs, strict=True)):
        if position in items:
            operators.append(_concatenation(graph, items[position], output))
        else:
            sizes = graph.body.tensors[output].shape
            shape = graph.add_constant(np.array(() if sizes is None else sizes, np.int32))
            operators.append(_operator(graph, Operator.RESHAPE, [state, shape], output))
    return operators


def _concatenation(graph: Graph, items: list[int], output: int) -> Any:
    operator = _operator(graph, Operator.CONCATENATION, items, output)
    operator.builtinOptionsType = schema.BuiltinOptions.ConcatenationOptions
    operator.builtinOptions = schema.ConcatenationOptionsT()
    return operator


def _operator(graph: Graph, kind: int, inputs: list[int], output: int) -> Any:
    operator = schema.OperatorT()
    operator.opcodeIndex = graph.code(kind, 1)
    operator.inputs = inputs
    operator.outputs = [output]
    return operator


def _inputs_of(operator: Any) -> Any:
    return () if operator.inputs is None else operator.inputs


def _add_tensor(graph: Graph, tensor: Any) -> int:
    graph.body.tensors.append(tensor)
    return len(graph.body.tensors) - 1
