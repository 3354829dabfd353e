"""Replace a network's head with one for different classes."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.models.importer.interface import OUTPUT_ACTIVATIONS, last_operator
from fleetfed.models.importer.network import ABSENT_TENSOR, Network, Node
from fleetfed.models.importer.rules.shapes import PASS_THROUGH_OPERATORS
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.ordinary.stored import StoredTensor

PER_CLASS_OPERATORS: Final = PASS_THROUGH_OPERATORS | {
    "MEAN",
    "AVERAGE_POOL_2D",
    "RESIZE_BILINEAR",
    "RESIZE_NEAREST_NEIGHBOR",
}
"""The operators that can follow a head, because they treat any number of classes alike."""


def with_new_head(network: Network, classes: int, *, multi_label: bool) -> Network:
    """Replace the last layer by an untrained one. A network that ends in features gets a dense layer after them.

    Raises:
        ConfigError: the network has several outputs.
    """
    network = without_output_activation(network)
    head = find_head(network)
    if head is None:
        network = _with_dense_layer(_without_product(network))
        head = network.nodes[-1]
    shape = classes, *network.tensors[head.inputs[1]].shape[1:]
    # Small weights keep the first gradients from disturbing the trained layers. PCG64's raw output is the same in every
    # NumPy version, so imports are reproducible.
    uniform = np.asarray(np.random.PCG64(0).random_raw(math.prod(shape))) / 2.0**63 - 1
    kernel = uniform.reshape(shape) * 0.1 / math.sqrt(math.prod(shape[1:]))
    return _with_output_activation(_with_weights(network, head, kernel, np.zeros(classes)), multi_label)


def without_output_activation(network: Network) -> Network:
    """Return the network up to its logits. Raise `ConfigError` if it has several outputs."""
    if len(network.outputs) > 1:
        raise ConfigError(
            f"a new head needs a single output. Choose among {', '.join(network.outputs)} with --output-tensor"
        )
    (output,) = network.outputs.values()
    last = last_operator(network, output)
    if last is None or last.kind not in OUTPUT_ACTIVATIONS:
        return network
    return network.ending_at({"y": last.inputs[0]})


def find_head(network: Network) -> Node | None:
    """Return the last layer if its units are the output's last axis and it has no activation."""
    (output,) = network.outputs.values()
    units = network.tensors[output].shape[-1:]
    node = network.producer(output)
    while node is not None and node.kind in PER_CLASS_OPERATORS and network.tensors[node.inputs[0]].shape[-1:] == units:
        node = network.producer(node.inputs[0])
    if node is None or node.kind not in ("FULLY_CONNECTED", "CONV_2D") or not network.is_constant(node.inputs[1]):
        return None
    has_relu = node.options.get("fusedActivationFunction") or network.tensors[node.outputs[0]].limits[0] == 0
    return None if has_relu else node


def _without_product(network: Network) -> Network:
    """Remove a final matrix product and its optional bias addition. ONNX may write a dense layer this way."""
    (output,) = network.outputs.values()
    node = last_operator(network, output)
    if node is not None and node.kind == "ADD" and not node.options.get("fusedActivationFunction"):
        terms = [operand for operand in node.inputs if not network.is_constant(operand)]
        node = last_operator(network, terms[0]) if len(terms) == 1 else None
    if node is None or node.kind != "BATCH_MATMUL" or not network.is_constant(node.inputs[1]):
        return network
    # A quantized range that starts at 0 implements a ReLU. The output then holds features, so keep the layer.
    if node.options.get("adjX") or network.tensors[output].limits[0] == 0:
        return network
    return replace(network.ending_at({"y": node.inputs[0]}), inputs=network.inputs)


def _with_weights(network: Network, head: Node, kernel: NDArray[Any], bias: NDArray[Any]) -> Network:
    """Replace the head's weights. Later tensors get the new number of classes, and lose their quantization."""
    tensors = list(network.tensors)
    for number in network.with_dependents(head.outputs):
        tensors[number] = StoredTensor(name=tensors[number].name, shape=(*tensors[number].shape[:-1], len(kernel)))
    new_head = replace(head, inputs=(head.inputs[0], len(tensors), len(tensors) + 1))
    tensors += [_constant(kernel.astype(np.float32)), _constant(bias.astype(np.float32))]
    return replace(network, tensors=tensors, nodes=[new_head if node is head else node for node in network.nodes])


def _with_dense_layer(network: Network) -> Network:
    """Append a dense layer with one unit. Feature maps are averaged first."""
    shape = network.tensors[next(iter(network.outputs.values()))].shape
    if len(shape) > 2:
        network = _append_operator(network, "MEAN", (1, shape[-1]), np.arange(1, len(shape) - 1))
    return _append_operator(network, "FULLY_CONNECTED", (1, 1), np.zeros((1, shape[-1]), np.float32))


def _with_output_activation(network: Network, multi_label: bool) -> Network:
    shape = network.tensors[next(iter(network.outputs.values()))].shape
    return _append_operator(network, "LOGISTIC" if multi_label else "SOFTMAX", shape, beta=1.0)


def _append_operator(
    network: Network, kind: str, shape: tuple[int, ...], *constants: NDArray[Any], **options: Any
) -> Network:
    """Return the network with one more operator after its output."""
    tensors = [*network.tensors, *map(_constant, constants), StoredTensor(name="head", shape=shape)]
    *parameters, output = range(len(network.tensors), len(tensors))
    number = max((existing.number for existing in network.nodes), default=ABSENT_TENSOR) + 1
    node = Node(
        number=number, kind=kind, inputs=(*network.outputs.values(), *parameters), outputs=(output,), options=options
    )
    return replace(network, tensors=tensors, nodes=[*network.nodes, node], outputs={"y": output})


def _constant(values: NDArray[Any]) -> StoredTensor:
    return StoredTensor(name="head", shape=values.shape, dtype=values.dtype, raw=values, is_unshared=True)
