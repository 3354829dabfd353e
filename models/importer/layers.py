"""Find the constants of a network that are weights, and the scale at which each one learns."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.models.importer.network import ABSENT_TENSOR, LSTM, Network, Node
from fleetfed.shared.model import start
from fleetfed.shared.model.ordinary.write_back import BIAS_ROLE, KERNEL_ROLE, filter_gains
from fleetfed.shared.model.start import Source, Start, guess_start

_LSTM_GATES: Final = ("input", "forget", "cell", "output")
_WEIGHT_INPUTS_BY_OPERATOR: Final[dict[str, dict[str, int]]] = {
    "BATCH_MATMUL": {"left": 0, "right": 1},
    "CONV_2D": {KERNEL_ROLE: 1, BIAS_ROLE: 2},
    "DEPTHWISE_CONV_2D": {KERNEL_ROLE: 1, BIAS_ROLE: 2},
    "EMBEDDING_LOOKUP": {"embeddings": 1},
    "FULLY_CONNECTED": {KERNEL_ROLE: 1, BIAS_ROLE: 2},
    "GATHER": {"embeddings": 0},
    "PRELU": {"slope": 1},
    "TRANSPOSE_CONV": {KERNEL_ROLE: 1, BIAS_ROLE: 3},
    LSTM: {
        f"{gate}_{role}": first + offset
        for role, first in (("kernel", 1), ("recurrent", 5), ("bias", 12))
        for offset, gate in enumerate(_LSTM_GATES)
    },
}
"""Maps each operator's weight roles to input positions. Other constants stay frozen, except for `_added_bias`."""
_EXPONENTIAL_OPERATORS: Final = ("EXP", "LOGISTIC", "SOFTMAX")
"""A logarithm after one of these belongs to an activation such as softplus, not to a log spectrogram."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Layer:
    """Weights that can be trained, and the operators that use them.

    Attributes:
        nodes: one operator, or several with tied weights, such as the steps of an unrolled recurrent layer.
        weights: maps each weight's role, such as ``kernel``, to its tensor index.
        filters: the ascending indices of the filters to train; empty to train all.
    """

    nodes: Sequence[Node]
    weights: dict[str, int]
    filters: tuple[int, ...] = ()

    @property
    def name(self) -> str:
        """The prefix of this layer's weight names in the card."""
        return f"{self.nodes[0].kind.lower()}_{self.nodes[0].number}"

    def input(self, role: str) -> int:
        """Return the index of the first operator's input with this role, even if that input is not trained."""
        return self.nodes[0].input(_WEIGHT_INPUTS_BY_OPERATOR[self.nodes[0].kind][role])

    @property
    def is_depthwise(self) -> bool:
        """Whether this is a depthwise convolution, whose kernel has the filters on its last axis."""
        return self.nodes[0].kind == "DEPTHWISE_CONV_2D"


def find_layers(network: Network) -> list[Layer]:
    """Return the layers in the order of computation.

    A converter stores equal constants once, such as the biases of an untrained model. A constant that belongs to
    several layers stays frozen, because the original file has no room for different values.
    """
    users: dict[tuple[object, ...], list[Node]] = defaultdict(list)
    for node in network.nodes:
        constants = [node.input(position) for position in _WEIGHT_INPUTS_BY_OPERATOR.get(node.kind, {}).values()]
        constants = [number for number in constants if network.is_constant(number) and network.tensors[number].is_real]
        if constants:
            # Group a BATCH_MATMUL by its right constant: in an unrolled recurrent layer's first step, the left operand
            # (the state) is constant too.
            users[node.kind, constants[-1 if node.kind == "BATCH_MATMUL" else 0]].append(node)
    readers: dict[int, list[Node]] = defaultdict(list)
    for node in network.nodes:
        for tensor in node.inputs:
            readers[tensor].append(node)
    layers = []
    used_biases = {ABSENT_TENSOR}
    for nodes in users.values():
        weights = {}
        for role, position in _WEIGHT_INPUTS_BY_OPERATOR[nodes[0].kind].items():
            tensor = nodes[0].input(position)
            stored = network.tensors[tensor]
            is_private = len(readers[tensor]) == sum(user.input(position) == tensor for user in nodes)
            if network.is_constant(tensor) and stored.is_real and stored.is_unshared and is_private:
                weights[role] = tensor
        # The converter cannot fuse an LSTM's bias, which is added to the sum of two products.
        is_recurrent_product = (
            nodes[0].kind == "FULLY_CONNECTED" and len(nodes) > 1 and nodes[0].input(2) == ABSENT_TENSOR
        )
        if "right" in weights or (is_recurrent_product and KERNEL_ROLE in weights):
            bias, *others = {_added_bias(network, user, readers) for user in nodes}
            if not others and bias not in used_biases and len(readers[bias]) == len(nodes):
                weights[BIAS_ROLE] = bias
                used_biases.add(bias)
        if weights:
            layers.append(Layer(nodes=nodes, weights=weights))
    return layers


def without_front_end(network: Network, layers: Sequence[Layer]) -> list[Layer]:
    """Drop the layers of an audio front end, which computes a log spectrogram for the later layers.

    A Fourier transform and a mel filter bank look like layers, but must stay frozen. If training made a filter's output
    negative, its logarithm would be NaN.
    """
    outputs = {layer.nodes[0].outputs[0] for layer in layers}
    front_end: set[int] = set()
    for node in reversed(network.nodes):
        is_inner_log = node.kind == "LOG" and not outputs.isdisjoint(network.with_dependents(node.outputs))
        if is_inner_log or (node.kind not in _EXPONENTIAL_OPERATORS and not front_end.isdisjoint(node.outputs)):
            front_end.update(node.inputs)
    return [layer for layer in layers if layer.nodes[0].outputs[0] not in front_end]


def _added_bias(network: Network, product: Node, readers: dict[int, list[Node]]) -> int:
    """Return the float vector added to a matrix product (ONNX's form of a bias), or `ABSENT_TENSOR`."""
    tensor = product.outputs[0]
    matrix = network.tensors[product.input(1)].shape
    vector = matrix[:1] if product.kind == "FULLY_CONNECTED" else matrix[-1:]
    # Look through two additions, because a recurrent layer adds another product before the bias.
    for _ in range(2):
        if [reader.kind for reader in readers[tensor]] != ["ADD"]:
            break
        (addition,) = readers[tensor]
        for number in addition.inputs:
            stored = network.tensors[number]
            if (
                network.is_constant(number)
                and stored.is_unshared
                and stored.dtype.kind == "f"
                and stored.shape == vector
            ):
                return number
        tensor = addition.outputs[0]
    return ABSENT_TENSOR


def find_layers_without_bias(network: Network, layers: Sequence[Layer]) -> list[Layer]:
    """Return the layers with a kernel and no bias that learns. A recurrent layer's two products need only one bias."""
    biased = {layer.nodes[0].outputs[0] for layer in layers if BIAS_ROLE in layer.weights}
    sums = [node for node in network.nodes if node.kind == "ADD" and not biased.isdisjoint(node.inputs)]
    biased.update(tensor for node in sums for tensor in node.inputs)
    return [layer for layer in layers if KERNEL_ROLE in layer.weights and layer.nodes[0].outputs[0] not in biased]


def gain_of(network: Network, layer: Layer, role: str) -> NDArray[np.float32]:
    """Return the factor by which a weight is divided for training: `filter_gains` for a kernel, else 1."""
    kernel = network.values(layer.weights[role])
    if role != KERNEL_ROLE or kernel is None:
        return np.ones((), np.float32)
    return filter_gains(kernel, is_depthwise=layer.is_depthwise)


def start_of_network(network: Network) -> Start:
    """Guess how a file starts. A bias of zeros tells nothing, because a converter also adds such biases."""
    judged = []
    for layer in find_layers(network):
        kernel = network.values(layer.weights.get(KERNEL_ROLE, layer.weights.get("right", ABSENT_TENSOR)))
        if kernel is None or kernel.ndim < 2 or layer.is_depthwise:
            continue
        bias = network.values(layer.weights.get(BIAS_ROLE, ABSENT_TENSOR))
        kernel = kernel if KERNEL_ROLE in layer.weights else kernel.T
        judged.append(start.Layer(kernel, bias if bias is not None and bias.any() else None, source=Source.CONVERTER))
    return guess_start([*judged[:-1], *(head._replace(is_head=True) for head in judged[-1:])])
