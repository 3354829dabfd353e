"""Replace operators that TFLite Micro cannot run with equivalent ones that it can."""

from __future__ import annotations

import copy

from ai_edge_litert import schema_py_generated as schema

from fleetfed.models.export.graph import Graph, Operator


def lower(graph: Graph) -> None:
    """Turn ``where(c, x + n, x)`` on int32 into ``x + c * n``, because TFLite Micro cannot select between those.

    `Embedding` and ``take`` use this expression to count negative indices from the end.
    """
    producers, tensors = graph.producers(), graph.body.tensors
    for select in graph.operators(Operator.SELECT, Operator.SELECT_V2):
        condition, shifted, values = map(int, select.inputs)
        add = producers.get(shifted)
        if add is None or graph.kind(add) != Operator.ADD or add.inputs[0] != values or graph.uses(shifted) != 1:
            continue
        if tensors[shifted].type != schema.TensorType.INT32 or [*tensors[condition].shape] != [*tensors[shifted].shape]:
            continue
        tensors.append(copy.copy(tensors[shifted]))
        cast, product = schema.OperatorT(), schema.OperatorT()
        cast.opcodeIndex, cast.inputs, cast.outputs = graph.code(Operator.CAST, 1), [condition], [len(tensors) - 1]
        product.opcodeIndex = graph.code(Operator.MUL, 1)
        product.inputs, product.outputs = [*cast.outputs, int(add.inputs[1])], [shifted]
        product.builtinOptionsType, product.builtinOptions = schema.BuiltinOptions.MulOptions, schema.MulOptionsT()
        add.inputs, add.outputs = [values, shifted], select.outputs
        graph.remove([add])
        place = graph.body.operators.index(select)
        graph.body.operators[place : place + 1] = [cast, product, add]
