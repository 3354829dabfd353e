"""Choose what learns in an object detector: the last layers of each class branch, without other classes' filters."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from fleetfed.models.autodiff.graph import File, Graph
from fleetfed.models.autodiff.tensor import Tensor
from fleetfed.models.importer.layers import Layer, find_layers
from fleetfed.models.importer.network import Network
from fleetfed.models.importer.objects.families import Family
from fleetfed.models.importer.replay import Replay
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.runtime import make_interpreter


def choose_layers(network: Network, family: Family, depth: int, classes: Sequence[int]) -> list[Layer]:
    """Return the layers that learn in a network with settled shapes.

    At a depth of 1, only the filters of these classes learn. A layer on which the boxes depend never learns.

    Raises:
        ConfigError: the logits are not the outputs of layers that can learn, or a depth above 1 adds no layer.
    """
    last = _last_layers(network, 1)
    counts = [network.tensors[each.nodes[0].outputs[0]].shape[-1] for each in last]
    numbers = np.split(np.arange(1, sum(counts) + 1), np.cumsum(counts)[:-1])
    sources = _trace(network, family, last, numbers)
    filters = {}
    for layer, own in zip(last, numbers, strict=True):
        is_trained = np.isin(own, sources[:, list(classes)])
        if is_trained.any():
            filters[layer.name] = () if is_trained.all() else tuple(np.flatnonzero(is_trained).tolist())
    box_outputs = [node.outputs[0] for layer in last if layer.name not in filters for node in layer.nodes]
    box_nodes = {node.number for node in network.ending_at({str(tensor): tensor for tensor in box_outputs}).nodes}
    layers = [layer for layer in _last_layers(network, depth) if layer.nodes[0].number not in box_nodes]
    if depth > 1 and len(layers) == len(filters):
        raise ConfigError("its class branches have only one layer each. Omit --last-layers")
    return [replace(layer, filters=filters.get(layer.name, ())) for layer in layers]


def _last_layers(network: Network, depth: int) -> list[Layer]:
    """Return the layers that fewer than ``depth`` others follow on any path."""
    layers = [each for each in find_layers(network) if not _is_expectation(network, each)]
    weighted = {node.number for each in layers for node in each.nodes}
    following = Counter[int]()
    for node in reversed(network.nodes):
        count = max(following[each] for each in node.outputs) + (node.number in weighted)
        for each in node.inputs:
            following[each] = max(following[each], count)
    return [each for each in layers if following[each.nodes[0].outputs[0]] < depth]


def _is_expectation(network: Network, layer: Layer) -> bool:
    """Return whether a layer has the fixed weights 0, 1, 2 and so on, with which YOLOv8 decodes a distance."""
    for tensor in layer.weights.values():
        values = network.tensors[tensor].values().ravel()
        if len(values) > 2 and np.allclose(values, np.arange(len(values)), atol=0.2):
            return True
    return False


def _trace(network: Network, family: Family, layers: Sequence[Layer], numbers: Sequence[Array]) -> Array:
    """Return the number of the filter behind each logit, of shape (candidates, classes).

    Converters join and transpose the branches in many ways. So each filter outputs its number, and the rest is run.
    """
    unfit = ConfigError(
        "its class scores are not the outputs of convolutions with weights of their own. Convert the model again, "
        "without sharing weights between its branches"
    )
    fed = {node.outputs[0]: own for layer, own in zip(layers, numbers, strict=False) for node in layer.nodes}
    rest = replace(network, nodes=[node for node in network.nodes if node.outputs[0] not in fed])
    if family.logits in rest.following(network.inputs.values()) or any(
        each.nodes[0].kind != "CONV_2D" for each in layers
    ):
        raise unfit
    file = File()
    graph = Graph(file)
    one = Tensor.of(graph, graph.input("one", (1,), batched=True))
    replay = Replay(network, graph, unclipped=range(len(network.tensors)))
    for tensor, own in fed.items():
        replay.feed({tensor: one * np.broadcast_to(own, network.tensors[tensor].shape).astype(np.float32).ravel()})
    (logits,) = replay.compute([family.logits])
    graph.add_signature("trace", ["one"], {"sources": (family.by_class(logits) * 1.0).value})
    runner = make_interpreter(model_content=file.encode(), delegate=False).get_signature_runner()
    sources: Array = runner(one=np.ones((1, 1), np.float32))["sources"][0]
    if not np.isin(sources, np.concatenate(numbers)).all():
        raise unfit
    return sources
