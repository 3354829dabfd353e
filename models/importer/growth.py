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
from fleetfed.shared.model.stored import StoredTensor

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
    for number, unpacked in zip(weights, graph.body.operators[head.number].inputs[1:], strict=False):
        _append_mean_rows(graph, tensors[number], full_network.tensors[number], count)
        # The operator reads a float16 weight through a float32 copy, which must grow too.
        _resize(tensors[unpacked], 0, class_count)
    for node in (head, *followers):
        _resize(tensors[node.outputs[0]], -1, class_count)
        if node.kind == "RESHAPE":
            _set_target_shape(graph, graph.body.operators[node.number])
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


def _append_mean_rows(graph: Graph, tensor: Any, stored: StoredTensor, count: int) -> None:
    assert stored.raw is not None
    mean = stored.values().mean(axis=0, keepdims=True)
    if stored.grid is not None:
        # With per-class scales, use the largest, which can represent the mean. The same class has the largest scale in
        # the kernel and in the bias, so the two stay consistent.
        widest = stored.grid.scale.argmax()
        scale = stored.grid.scale.flat[widest]
        zero = stored.grid.zero.flat[widest]
        mean = np.rint(mean / scale) + zero
        if stored.grid.scale.size > 1:
            tensor.quantization.scale = np.append(stored.grid.scale, [scale] * count)
            tensor.quantization.zeroPoint = np.append(stored.grid.zero, [zero] * count)
            tensor.quantization.min = tensor.quantization.max = None
    rows = np.concatenate([stored.raw, mean.astype(stored.dtype).repeat(count, axis=0)])
    buffers = graph.model.buffers
    user_count = sum(other.buffer == tensor.buffer for body in graph.model.subgraphs for other in body.tensors or ())
    if user_count > 1:
        tensor.buffer = len(buffers)
        buffers.append(schema.BufferT())
    buffers[tensor.buffer].data = rows.ravel().view(np.uint8)
    _resize(tensor, 0, len(rows))


def _resize(tensor: Any, axis: int, length: int) -> None:
    tensor.shape = list(tensor.shape)
    tensor.shape[axis] = length
    if tensor.shapeSignature is not None and len(tensor.shapeSignature):
        tensor.shapeSignature = list(tensor.shapeSignature)
        tensor.shapeSignature[axis] = length


def _set_target_shape(graph: Graph, reshape: Any) -> None:
    """Make a reshape produce its output's shape. The first axis stays dynamic, for applications that run batches."""
    shape = np.array([-1, *graph.body.tensors[reshape.outputs[0]].shape[1:]], np.int32)
    reshape.inputs = [reshape.inputs[0], graph.add_constant(shape)]
    if reshape.builtinOptions is not None:
        reshape.builtinOptions.newShape = shape
