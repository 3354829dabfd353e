"""Constant folding: turn variables into constants and precompute everything that depends only on constants."""

from __future__ import annotations

import copy
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.models.export.graph import Graph, Operator, encode, interpreter_of
from fleetfed.shared.errors import ConfigError

_UNFOLDABLE_OPERATORS: Final = frozenset({Operator.CALL_ONCE, Operator.VAR_HANDLE, Operator.WHILE, Operator.IF})


def fold(graph: Graph, *, unpack: bool) -> bool:
    """Fold constants, so that only the operators that depend on the inputs remain.

    Args:
        graph: the graph to change in place. It must have no variables, and its shapes must be resolved for one example.
        unpack: whether to convert compressed constants, such as the weights of a frozen base, to float32.

    Returns:
        Whether the batch size is still dynamic. Otherwise it is 1.
    """
    _make_reshapes_dynamic(graph)
    has_dynamic_batch = not _fix_shapes(graph)
    _fold_constants(graph, unpack=unpack)
    return has_dynamic_batch


def variables_of(model: Any) -> dict[bytes, NDArray[Any]]:
    """Return the initial values of a file's variables, which are its weights, by the variables' names."""
    variables: dict[bytes, NDArray[Any]] = {}
    for index in range(len(model.subgraphs)):
        graph = Graph(model, index)
        producers = graph.producers()
        for assignment in graph.operators(Operator.ASSIGN_VARIABLE):
            handle = producers.get(int(assignment.inputs[0]))
            values = graph.constant(int(assignment.inputs[1]))
            if handle is not None and values is not None:
                variables[handle.builtinOptions.sharedName] = values
    return variables


def hoist_loop_constants(graph: Graph) -> None:
    """Hoist constants that are the same in all iterations, such as weights, out of every loop's state."""
    for loop in graph.operators(Operator.WHILE):
        options = loop.builtinOptions
        body, condition = (Graph(graph.model, i) for i in (options.bodySubgraphIndex, options.condSubgraphIndex))
        changing = []
        for position, tensor in enumerate(map(int, loop.inputs)):
            values = graph.constant(tensor)
            if values is None or int(body.body.inputs[position]) != int(body.body.outputs[position]):
                changing.append(position)
                continue
            for inner in (body, condition):
                inner.make_constant(int(inner.body.inputs[position]), values)
            graph.make_constant(int(loop.outputs[position]), values)
        for holder, ends in ((loop, "inputs outputs"), (body.body, "inputs outputs"), (condition.body, "inputs")):
            for end in ends.split():
                setattr(holder, end, [int(getattr(holder, end)[position]) for position in changing])


def read_variables(graph: Graph, variables: dict[bytes, NDArray[Any]]) -> None:
    """Replace each read of a variable with a constant.

    Args:
        graph: changed in place.
        variables: the values of the file's variables, by name.

    Raises:
        ConfigError: a variable has no value.
    """
    producers = graph.producers()
    obsolete = list(graph.operators(Operator.CALL_ONCE))
    for read in graph.operators(Operator.READ_VARIABLE):
        name = producers[int(read.inputs[0])].builtinOptions.sharedName
        if name not in variables:
            raise ConfigError(f"the file has no values for variable {name.decode()}; rebuild the model")
        graph.make_constant(int(read.outputs[0]), variables[name])
        obsolete.append(read)
    graph.remove([*obsolete, *graph.operators(Operator.VAR_HANDLE)])


def resolve_shapes(model: Any) -> None:
    """Store every tensor's shape for one example. The converter omits the shapes that depend on an input.

    Microcontrollers plan their memory from the shapes in the file.
    """
    interpreter = interpreter_of(encode(model))
    interpreter.allocate_tensors()
    for detail in interpreter.get_input_details():
        interpreter.set_tensor(detail["index"], np.zeros(detail["shape"], detail["dtype"]))
    interpreter.invoke()
    for index, body in enumerate(model.subgraphs):
        # The runtime lists its temporary tensors after the file's own, so the non-strict `zip` skips them.
        for tensor, detail in zip(body.tensors, interpreter.get_tensor_details(index), strict=False):
            if model.buffers[tensor.buffer].data is None and detail["shape"].size:
                tensor.shape = detail["shape"].astype(np.int32)


def _make_reshapes_dynamic(graph: Graph) -> None:
    """Let RESHAPE infer the batch size (-1) wherever the graph computes it from the input's shape."""
    producers = graph.producers()
    for reshape in graph.operators(Operator.RESHAPE):
        pack = producers.get(int(reshape.inputs[1])) if len(reshape.inputs) > 1 else None
        if pack is None or graph.kind(pack) != Operator.PACK:
            continue
        sizes = [graph.constant(int(tensor)) for tensor in pack.inputs]
        if sum(size is None for size in sizes) == 1:
            shape = np.array([-1 if size is None else int(size) for size in sizes], np.int32)
            reshape.inputs = [int(reshape.inputs[0]), graph.add_constant(shape)]
    drop_dead(graph)


def _fix_shapes(graph: Graph) -> bool:
    """Replace each remaining SHAPE operator with the shape for one example. Return whether there were any."""
    shape_operators = list(graph.operators(Operator.SHAPE))
    for operator in shape_operators:
        graph.make_constant(
            int(operator.outputs[0]), np.asarray(graph.body.tensors[int(operator.inputs[0])].shape, np.int32)
        )
    graph.remove(shape_operators)
    return bool(shape_operators)


def _fold_constants(graph: Graph, *, unpack: bool) -> None:
    constant_tensors = {index for index in range(len(graph.body.tensors)) if graph.constant(index) is not None}
    unfoldable = _UNFOLDABLE_OPERATORS if unpack else _UNFOLDABLE_OPERATORS | {Operator.DEQUANTIZE}
    folded = []
    for operator in graph.body.operators:
        inputs = {int(tensor) for tensor in operator.inputs if tensor >= 0}
        if inputs and inputs <= constant_tensors and graph.kind(operator) not in unfoldable:
            folded.append(operator)
            constant_tensors |= {int(tensor) for tensor in operator.outputs}
    if not folded:
        return
    computed = {int(tensor) for operator in folded for tensor in operator.outputs}
    graph.remove(folded)
    needed = sorted(tensor for tensor in computed if graph.uses(tensor))
    for tensor, values in zip(needed, _run(graph, folded, needed), strict=True):
        graph.make_constant(tensor, values)


def _run(graph: Graph, operators: list[Any], outputs: list[int]) -> list[NDArray[Any]]:
    """Evaluate constant operators in the TFLite runtime, so that none has to be reimplemented here."""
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
    """Remove operators whose results are unused."""
    while dead := [
        operator for operator in graph.body.operators if not any(graph.uses(int(t)) for t in operator.outputs)
    ]:
        graph.remove(dead)
