"""Add classes to an ordinary .tflite file. The result is imported and written back like any other file."""

from __future__ import annotations

from typing import Any, Final

import numpy as np
from ai_edge_litert import schema_py_generated as schema

from fleetfed.models.export.graph import Graph, encode_aligned
from fleetfed.models.importer.head import PER_CLASS_OPERATORS, find_head, without_output_activation
from fleetfed.models.importer.interface import OUTPUT_ACTIVATIONS
from fleetfed.models.importer.network import ABSENT_TENSOR, Network, Node, parse_original, read_network
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.ordinary.stored import StoredTensor

_MEMORY_PLAN_METADATA_NAME: Final = b"OfflineMemoryAllocation"
"""TFLite Micro's precomputed memory offsets of all tensors. They are dropped, since grown tensors would overlap."""


def add_classes(data: bytes, network: Network, count: int) -> bytes:
    """Return a classifier with more classes and no packed files. Tensor types and indices are unchanged.

    Each new class's weights start as the mean of the old classes' weights, so the top prediction does not change.

    Args:
        data: The file.
        network: The part of the file's network that computes the class scores.
        count: The number of new classes.

    Raises:
        ConfigError: The network has several outputs, or the file does not end in one score per class.
    """
    head = find_head(without_output_activation(network))
    if head is None or network.tensors[head.inputs[1]].shape[0] < 2:
        raise ConfigError("it does not end in a layer with one score per class. Use --classes for a new head")
    class_count = network.tensors[head.inputs[1]].shape[0] + count
    weights = [number for number in head.inputs[1:] if number != ABSENT_TENSOR]
    full_network = read_network(data)
    followers = _followers(full_network, head, weights)

    graph = Graph(parse_original(data), 0)
    tensors = graph.body.tensors
    grow_filters(graph, full_network, head, np.arange(class_count - count)[None], count)
    for node in (head, *followers):
        resize(tensors[node.outputs[0]], -1, class_count)
        if node.kind == "RESHAPE":
            set_target_shape(graph, graph.body.operators[node.number])
    return encode_grown(graph)


def grow_filters(graph: Graph, network: Network, head: Node, groups: Array, count: int, offset: float = 0.0) -> None:
    """Insert ``count`` filters after each group of a layer's filters. They start as the mean of their group.

    Args:
        graph: the file, which is changed in place.
        network: the file's network before any change.
        head: the layer's operator.
        groups: the indices of the filters, of shape (groups, filters in each).
        count: the number of new filters for each group.
        offset: what is added to the bias of the new filters.
    """
    tensors = graph.body.tensors
    operands = zip(head.inputs[1:], graph.body.operators[head.number].inputs[1:], (0.0, offset), strict=False)
    for number, unpacked, shift in operands:
        if number != ABSENT_TENSOR:
            _insert_mean_rows(graph, tensors[number], network.tensors[number], groups, count, shift)
            # The operator reads a float16 weight through a float32 copy, which must grow too.
            resize(tensors[unpacked], 0, tensors[number].shape[0])


def encode_grown(graph: Graph) -> bytes:
    """Return the file of a graph whose tensors have grown."""
    graph.model.metadata = [entry for entry in graph.model.metadata or () if entry.name != _MEMORY_PLAN_METADATA_NAME]
    return encode_aligned(graph.model)


def _followers(full_network: Network, head: Node, weights: list[int]) -> list[Node]:
    """Return the operators after the head. Raise `ConfigError` if one depends on the number of classes."""
    winners = (node.outputs[0] for node in full_network.nodes if node.kind == "ARG_MAX")
    changing = full_network.with_dependents(weights) - full_network.with_dependents(winners)
    scores = full_network.with_dependents(head.outputs)
    classes = full_network.tensors[head.outputs[0]].shape[-1:]
    followers = [node for node in full_network.nodes if node.outputs[0] in changing and node.number != head.number]
    for node in followers:
        keeps_classes = node.outputs[0] in scores and full_network.tensors[node.outputs[0]].shape[-1:] == classes
        if not keeps_classes or node.kind not in {*PER_CLASS_OPERATORS, *OUTPUT_ACTIVATIONS}:
            raise ConfigError(
                f"{full_network.describe(node)} depends on the number of classes. Use --classes for a new head"
            )
    return followers


def _insert_mean_rows(graph: Graph, tensor: Any, stored: StoredTensor, groups: Array, count: int, shift: float) -> None:
    assert stored.raw is not None
    places = np.repeat(groups[:, -1] + 1, count)
    means = (stored.values()[groups].mean(axis=1) + shift).repeat(count, axis=0)
    if stored.grid is not None:
        # With per-class scales, use the largest, which can represent the mean. The same class has the largest scale in
        # the kernel and in the bias, so the two stay consistent.
        scales = np.broadcast_to(stored.grid.scale.ravel(), len(stored.raw))
        zeros = np.broadcast_to(stored.grid.zero.ravel(), len(stored.raw))
        widest = groups[np.arange(len(groups)), scales[groups].argmax(axis=1)].repeat(count)
        means = (np.rint(means.T / scales[widest]) + zeros[widest]).T
        if stored.grid.scale.size > 1:
            tensor.quantization.scale = np.insert(scales, places, scales[widest])
            tensor.quantization.zeroPoint = np.insert(zeros, places, zeros[widest])
            tensor.quantization.min = tensor.quantization.max = None
    rows = np.insert(stored.raw, places, means.astype(stored.dtype), axis=0)
    buffers = graph.model.buffers
    user_count = sum(other.buffer == tensor.buffer for body in graph.model.subgraphs for other in body.tensors or ())
    if user_count > 1:
        tensor.buffer = len(buffers)
        buffers.append(schema.BufferT())
    buffers[tensor.buffer].data = rows.ravel().view(np.uint8)
    resize(tensor, 0, len(rows))


def resize(tensor: Any, axis: int, length: int) -> None:
    """Set the length of one axis of a parsed tensor."""
    tensor.shape = list(tensor.shape)
    tensor.shape[axis] = length
    if tensor.shapeSignature is not None and len(tensor.shapeSignature):
        tensor.shapeSignature = list(tensor.shapeSignature)
        tensor.shapeSignature[axis] = length


def set_target_shape(graph: Graph, reshape: Any) -> None:
    """Make a reshape produce its output's shape. The first axis stays dynamic, for applications that run batches."""
    shape = np.array([-1, *graph.body.tensors[reshape.outputs[0]].shape[1:]], np.int32)
    reshape.inputs = [reshape.inputs[0], graph.add_constant(shape)]
    if reshape.builtinOptions is not None:
        reshape.builtinOptions.newShape = shape
