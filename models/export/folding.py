"""Constant folding: turn variables into constants and precompute everything that depends only on constants."""

from __future__ import annotations

import copy
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.models.export.graph import Graph, Operator, encode, interpreter_of
from fleetfed.shared.errors import ConfigError

_NOT_FOLDED: Final = frozenset({Operator.CALL_ONCE, Operator.VAR_HANDLE, Operator.WHILE, Operator.IF})


def fold(graph: Graph, *, unpack: bool) -> bool:
    """Leave only what depends on the inputs.

    Args:
        graph: without variables, and with the shapes of one example; changed in place.
        unpack: whether constants that are stored packed, as a frozen base may be, become float32.

    Returns:
        Whether the number of examples is still free; else it is 1.
    """
    _free_reshapes(graph)
    free = not _fix_shapes(graph)
    _compute(graph, unpack=unpack)
    return free


def variables_of(model: Any) -> dict[bytes, NDArray[Any]]:
    """Return the first values of a file's variables, which are its weights, by the variables' names."""
    found: dict[bytes, NDArray[Any]] = {}
    for index in range(len(model.subgraphs)):
        graph = Graph(model, index)
        producers = graph.producers()
        for each in graph.operators(Operator.ASSIGN_VARIABLE):
            handle = producers.get(int(each.inputs[0]))
            values = graph.constant(int(each.inputs[1]))
            if handle is not None and values is not None:
                found[handle.builtinOptions.sharedName] = values
    return found


def open_loops(graph: Graph) -> None:
    """Hoist constants that are the same in all iterations, such as weights, out of every loop's state."""
    for loop in graph.operators(Operator.WHILE):
        options = loop.builtinOptions
        body, condition = (Graph(graph.model, i) for i in (options.bodySubgraphIndex, options.condSubgraphIndex))
        changing = []
        for place, tensor in enumerate(map(int, loop.inputs)):
            values = graph.constant(tensor)
            if values is None or int(body.body.inputs[place]) != int(body.body.outputs[place]):
                changing.append(place)
                continue
            for inner in (body, condition):
                inner.make_constant(int(inner.body.inputs[place]), values)
            graph.make_constant(int(loop.outputs[place]), values)
        for holder, ends in ((loop, "inputs outputs"), (body.body, "inputs outputs"), (condition.body, "inputs")):
            for end in ends.split():
                setattr(holder, end, [int(getattr(holder, end)[place]) for place in changing])


def read_variables(graph: Graph, variables: dict[bytes, NDArray[Any]]) -> None:
    """Put constants where variables are read.

    Args:
        graph: changed in place.
        variables: the values of the file's variables, by name.

    Raises:
        ConfigError: one has no value.
    """
    producers = graph.producers()
    done = list(graph.operators(Operator.CALL_ONCE))
    for each in graph.operators(Operator.READ_VARIABLE):
        name = producers[int(each.inputs[0])].builtinOptions.sharedName
        if name not in variables:
            raise ConfigError(f"the file has no values for variable {name.decode()}; rebuild the model")
        graph.make_constant(int(each.outputs[0]), variables[name])
        done.append(each)
    graph.remove([*done, *graph.operators(Operator.VAR_HANDLE)])


def settle_shapes(model: Any) -> None:
    """Write the shape that every tensor has for one example; the converter leaves those out that depend on an input.

    Microcontrollers plan their memory from the shapes in the file.
    """
    interpreter = interpreter_of(encode(model))
    interpreter.allocate_tensors()
    for detail in interpreter.get_input_details():
        interpreter.set_tensor(detail["index"], np.zeros(detail["shape"], detail["dtype"]))
    interpreter.invoke()
    for index, body in enumerate(model.subgraphs):
        # The kernels' temporary tensors follow the file's own.
        for tensor, detail in zip(body.tensors, interpreter.get_tensor_details(index), strict=False):
            if model.buffers[tensor.buffer].data is None and detail["shape"].size:
                tensor.shape = detail["shape"].astype(np.int32)


def _free_reshapes(graph: Graph) -> None:
    """Let RESHAPE find the number of examples itself, where the graph computes it from the input's shape."""
    producers = graph.producers()
    for each in graph.operators(Operator.RESHAPE):
        pack = producers.get(int(each.inputs[1])) if len(each.inputs) > 1 else None
        if pack is None or graph.kind(pack) != Operator.PACK:
            continue
        sizes = [graph.constant(int(tensor)) for tensor in pack.inputs]
        if sum(size is None for size in sizes) == 1:
            shape = np.array([-1 if size is None else int(size) for size in sizes], np.int32)
            each.inputs = [int(each.inputs[0]), graph.add_constant(shape)]
    drop_dead(graph)


def _fix_shapes(graph: Graph) -> bool:
    """Replace what still asks for a shape by the shape for one example; return whether anything did."""
    asking = list(graph.operators(Operator.SHAPE))
    for each in asking:
        graph.make_constant(int(each.outputs[0]), np.asarray(graph.body.tensors[int(each.inputs[0])].shape, np.int32))
    graph.remove(asking)
    return bool(asking)


def _compute(graph: Graph, *, unpack: bool) -> None:
    known = {index for index in range(len(graph.body.tensors)) if graph.constant(index) is not None}
    kept = _NOT_FOLDED if unpack else _NOT_FOLDED | {Operator.DEQUANTIZE}
    folded = []
    for each in graph.body.operators:
        inputs = {int(tensor) for tensor in each.inputs if tensor >= 0}
        if inputs and inputs <= known and graph.kind(each) not in kept:
            folded.append(each)
            known |= {int(tensor) for tensor in each.outputs}
    if not folded:
        return
    computed = {int(tensor) for each in folded for tensor in each.outputs}
    graph.remove(folded)
    needed = sorted(tensor for tensor in computed if graph.uses(tensor))
    for tensor, values in zip(needed, _run(graph, folded, needed), strict=True):
        graph.make_constant(tensor, values)


def _run(graph: Graph, operators: list[Any], outputs: list[int]) -> list[NDArray[Any]]:
    """Let the runtime compute the operators that need no input, so that none has to be implemented here."""
    model = copy.copy(graph.model)
    body = copy.copy(graph.body)
    body.operators = operators
    body.inputs = []
    body.outputs = outputs
    model.subgraphs = [body]
    model.signatureDefs = None
    model.metadata = None
    interpreter = interpreter_of(encode(model))
    interpreter.allocate_tensors()
    interpreter.invoke()
    return [interpreter.get_tensor(detail["index"]) for detail in interpreter.get_output_details()]


def drop_dead(graph: Graph) -> None:
    """Remove operators whose results nobody reads."""
    while dead := [each for each in graph.body.operators if not any(graph.uses(int(t)) for t in each.outputs)]:
        graph.remove(dead)
