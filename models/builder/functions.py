"""Rebuild the graph of a function that another graph calls: a branch of `tf.cond`, or the body of a loop.

TensorFlow gives public access to the definition of such a function, but not to its graph.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import tensorflow as tf

Tensor = Any
Definition = Any  # tensorflow.FunctionDef


def definitions(graph: Any) -> dict[str, Definition]:
    """Return the functions that a graph calls, and those that they call, by their names."""
    return {function.signature.name: function for function in graph.as_graph_def(add_shapes=True).library.function}


def rebuild(name: str, library: Mapping[str, Definition]) -> tuple[Any, list[Tensor], list[Tensor]]:
    """Build the graph of a function.

    Args:
        name: the function's name.
        library: definitions of this function and of all that it calls.

    Returns:
        The graph, its inputs, and its outputs.
    """
    definition = library[name]
    graph = tf.Graph()
    content = graph.as_graph_def()
    content.library.function.extend(library.values())
    arguments = definition.signature.input_arg
    for argument, shape in zip(arguments, definition.attr["_input_shapes"].list.shape, strict=True):
        node = content.node.add(name=argument.name, op="Placeholder")
        node.attr["dtype"].type = argument.type
        node.attr["shape"].shape.CopyFrom(shape)
    tensor_names = {argument.name: f"{argument.name}:0" for argument in arguments}
    for node in definition.node_def:
        first = 0
        for output in graph.op_def_for_type(node.op).output_arg:
            size = _size(output, node)
            tensor_names.update(
                {f"{node.name}:{output.name}:{index}": f"{node.name}:{first + index}" for index in range(size)}
            )
            first += size
    for node in definition.node_def:
        copy = content.node.add()
        copy.CopyFrom(node)
        copy.input[:] = [tensor_names.get(tensor, tensor) for tensor in node.input]
    with graph.as_default():
        tf.import_graph_def(content, name="")
    inputs = [graph.get_tensor_by_name(tensor_names[argument.name]) for argument in arguments]
    outputs = [tensor_names[definition.ret[output.name]] for output in definition.signature.output_arg]
    return graph, inputs, [graph.get_tensor_by_name(output) for output in outputs]


def _size(output: Any, node: Any) -> int:
    """Return how many tensors an output of an operation consists of."""
    if output.number_attr:
        return int(node.attr[output.number_attr].i)
    return len(node.attr[output.type_list_attr].list.type) if output.type_list_attr else 1
