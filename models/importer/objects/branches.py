"""Choose an object detector's weights to train: the last layers of each class branch, for the chosen classes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

import numpy as np

from fleetfed.models.autodiff.graph import File, Graph
from fleetfed.models.autodiff.tensor import Tensor
from fleetfed.models.importer.layers import Layer, find_layers
from fleetfed.models.importer.network import Network, Node
from fleetfed.models.importer.replay import Replay
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.ordinary.stored import StoredTensor
from fleetfed.shared.model.runtime.installed import make_interpreter

ByClass = Callable[[Tensor], Tensor]
"""Gives a detector's logits the shape (n, candidates, classes)."""


def choose_layers(network: Network, logits: int, by_class: ByClass, depth: int, classes: Sequence[int]) -> list[Layer]:
    """Return the layers that learn in a network with resolved shapes.

    At a depth of 1, only the filters of ``classes`` are trained. A layer that affects the boxes is never trained.

    Raises:
        ConfigError: the logits are not the outputs of layers that can learn, or a depth above 1 adds no layer.
    """
    last = last_layers(network, 1)
    counts = [network.tensors[layer.nodes[0].outputs[0]].shape[-1] for layer in last]
    numbers = np.split(np.arange(1, sum(counts) + 1), np.cumsum(counts)[:-1])
    sources = _trace_logit_sources(network, logits, by_class, last, numbers)
    filters = {}
    for layer, filter_numbers in zip(last, numbers, strict=True):
        is_trained = np.isin(filter_numbers, sources[:, list(classes)])
        if is_trained.any():
            filters[layer.name] = () if is_trained.all() else tuple(np.flatnonzero(is_trained).tolist())
    box_outputs = [node.outputs[0] for layer in last if layer.name not in filters for node in layer.nodes]
    box_nodes = {node.number for node in network.ending_at({str(tensor): tensor for tensor in box_outputs}).nodes}
    layers = [layer for layer in last_layers(network, depth) if layer.nodes[0].number not in box_nodes]
    if depth > 1 and len(layers) == len(filters):
        raise ConfigError("its class branches have only one layer each. Omit --last-layers")
    return [replace(layer, filters=filters.get(layer.name, ())) for layer in layers]


def with_trained_branch(network: Network, layers: Sequence[Layer], wanted: Sequence[int]) -> tuple[Network, list[int]]:
    """Return a network that also computes the original's results, and the indices of its trained ``wanted`` tensors.

    The existing operators get frozen copies of the layers' weights, so devices can cache their results. New operators
    compute the wanted tensors from the weights that learn.
    """
    tensors = list(network.tensors)

    def copy(number: int) -> int:
        tensors.append(tensors[number])
        return len(tensors) - 1

    frozen = {weight: copy(weight) for layer in layers for weight in layer.weights.values()}
    learning = network.with_dependents(frozen)
    nodes = [replace(node, inputs=tuple(frozen.get(each, each) for each in node.inputs)) for node in network.nodes]
    trained: dict[int, int] = {}
    for node in network.ending_at({str(tensor): tensor for tensor in wanted}).nodes:
        if node.outputs[0] in learning:
            trained |= {output: copy(output) for output in node.outputs}
            inputs = tuple(trained.get(each, each) for each in node.inputs)
            nodes.append(replace(node, inputs=inputs, outputs=tuple(trained[output] for output in node.outputs)))
    return replace(network, tensors=tensors, nodes=nodes), [trained[tensor] for tensor in wanted]


def with_slice(network: Network, tensor: int, shape: tuple[int, ...]) -> tuple[Network, int]:
    """Return a network that also computes the first part of a tensor, in this shape, and that part's index."""
    limits = [
        StoredTensor(name="limits", shape=(len(shape),), dtype=np.dtype(np.int32), raw=np.array(values, np.int32))
        for values in ((0,) * len(shape), shape)
    ]
    tensors = [*network.tensors, *limits, StoredTensor(name="part", shape=shape)]
    *operands, part = range(len(network.tensors), len(tensors))
    number = max(node.number for node in network.nodes) + 1
    node = Node(number=number, kind="SLICE", inputs=(tensor, *operands), outputs=(part,))
    return replace(network, tensors=tensors, nodes=[*network.nodes, node]), part


def last_layers(network: Network, depth: int) -> list[Layer]:
    """Return the layers that are followed by fewer than ``depth`` other layers on every path."""
    layers = [layer for layer in find_layers(network) if not _is_expectation(network, layer)]
    weighted = {node.number for layer in layers for node in layer.nodes}
    following = Counter[int]()
    for node in reversed(network.nodes):
        count = max(following[output] for output in node.outputs) + (node.number in weighted)
        for operand in node.inputs:
            following[operand] = max(following[operand], count)
    return [layer for layer in layers if following[layer.nodes[0].outputs[0]] < depth]


def _is_expectation(network: Network, layer: Layer) -> bool:
    """Return whether a layer has the fixed weights 0, 1, 2 and so on, with which YOLOv8 decodes a distance."""
    for tensor in layer.weights.values():
        values = network.tensors[tensor].values().ravel()
        if len(values) > 2 and np.allclose(values, np.arange(len(values)), atol=0.2):
            return True
    return False


def _trace_logit_sources(
    network: Network, logits: int, by_class: ByClass, layers: Sequence[Layer], numbers: Sequence[Array]
) -> Array:
    """Return the number of the filter that produces each logit, in the shape (candidates, classes).

    Converters concatenate and transpose the branches in many ways. To trace them, each filter's output is replaced by
    its number from ``numbers``, and the rest of the network is run.
    """
    unsupported_error = ConfigError(
        "its class scores are not the outputs of convolutions with weights of their own. Convert the model again, "
        "without sharing weights between its branches"
    )
    feeds = {
        node.outputs[0]: filter_numbers
        for layer, filter_numbers in zip(layers, numbers, strict=False)
        for node in layer.nodes
    }
    remainder = replace(network, nodes=[node for node in network.nodes if node.outputs[0] not in feeds])
    if logits in remainder.with_dependents(network.inputs.values()) or any(
        layer.nodes[0].kind != "CONV_2D" for layer in layers
    ):
        raise unsupported_error
    sources = trace_logits(network, logits, by_class, feeds)
    if not np.isin(sources, np.concatenate(numbers)).all():
        raise unsupported_error
    return sources


def trace_logits(network: Network, logits: int, by_class: ByClass, feeds: Mapping[int, Array]) -> Array:
    """Return the logits of shape (candidates, classes) if the last layers' outputs are ``feeds``, which broadcast."""
    file = File()
    graph = Graph(file)
    unit = Tensor.of(graph, graph.input("one", (1,), batched=True))
    replay = Replay(network, graph, unclipped=range(len(network.tensors)))
    for tensor, numbers in feeds.items():
        replay.feed({tensor: unit * np.broadcast_to(numbers, network.tensors[tensor].shape).astype(np.float32).ravel()})
    (traced,) = replay.compute([logits])
    graph.add_signature("trace", ["one"], {"sources": (by_class(traced) * 1.0).value})
    runner = make_interpreter(model_content=file.encode(), delegate=False).get_signature_runner()
    sources: Array = runner(one=np.ones((1, 1), np.float32))["sources"][0]
    return sources
