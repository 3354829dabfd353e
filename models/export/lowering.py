"""Replace operators that TFLite Micro cannot run with equivalent ones that it can."""

from __future__ import annotations

import copy

import numpy as np
from ai_edge_litert import schema_py_generated as schema

from fleetfed.models.export.graph import Graph, Operator


def lower(graph: Graph) -> None:
    """Rewrite a graph in place. Its constants must be folded, and its shapes resolved."""
    _replace_selects(graph)
    _replace_expansions(graph)


def _replace_expansions(graph: Graph) -> None:
    """Add axes to masks and indices with RESHAPE, because TFLite Micro's EXPAND_DIMS rejects their types."""
    for operator in graph.operators(Operator.EXPAND_DIMS):
        result = graph.body.tensors[int(operator.outputs[0])]
        shape = np.asarray(result.shape if result.shapeSignature is None else result.shapeSignature, np.int32)
        if result.type in (schema.TensorType.BOOL, schema.TensorType.INT32) and np.count_nonzero(shape < 0) <= 1:
            operator.opcodeIndex = graph.code(Operator.RESHAPE, 1)
            operator.inputs = [int(operator.inputs[0]), graph.add_constant(shape)]
            operator.builtinOptionsType = schema.BuiltinOptions.NONE
            operator.builtinOptions = None


def _replace_selects(graph: Graph) -> None:
    """Rewrite ``where(c, x + n, x)`` as ``x + c * n``, because TFLite Micro has no SELECT for int32.

    `Embedding` and ``take`` use this expression to count negative indices from the end.
    """
    producers = graph.producers()
    tensors = graph.body.tensors
    for select in graph.operators(Operator.SELECT, Operator.SELECT_V2):
        condition, shifted, values = map(int, select.inputs)
        add = producers.get(shifted)
        if add is None or graph.kind(add) != Operator.ADD or add.inputs[0] != values or graph.uses(shifted) != 1:
            continue
        if tensors[shifted].type != schema.TensorType.INT32 or [*tensors[condition].shape] != [*tensors[shifted].shape]:
            continue
        tensors.append(copy.copy(tensors[shifted]))
        cast = schema.OperatorT()
        product = schema.OperatorT()
        cast.opcodeIndex, cast.inputs, cast.outputs = graph.code(Operator.CAST, 1), [condition], [len(tensors) - 1]
        product.opcodeIndex = graph.code(Operator.MUL, 1)
        product.inputs = [*cast.outputs, int(add.inputs[1])]
        product.outputs = [shifted]
        product.builtinOptionsType, product.builtinOptions = schema.BuiltinOptions.MulOptions, schema.MulOptionsT()
        add.inputs = [values, shifted]
        add.outputs = select.outputs
        graph.remove([add])
        position = graph.body.operators.index(select)
        graph.body.operators[position : position + 1] = [cast, product, add]
