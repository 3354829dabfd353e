"""Describe a built model as a `Job`, so that the frameworks train the same layers from the same weights."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Final

import numpy as np
from ai_edge_litert.schema_py_generated import ActivationFunctionType, Padding

from bench.support.steps.job import Array, Job, Operator
from fleetfed.models.importer.layers import find_layers
from fleetfed.models.importer.network import ABSENT_TENSOR, Network, Node, read_network
from fleetfed.models.importer.original import Original
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.model.table import split_weights

_OMITTED_OPERATORS: Final = frozenset({"SOFTMAX", "SHAPE", "STRIDED_SLICE", "PACK"})
"""The loss takes logits, and the others only compute the sizes for a RESHAPE."""


def feedforward_job(ordinary: bytes, model: Model, x: Array, y: Array) -> Job:
    """Return the job of a model whose layers all learn, with the batch normalization that its import has restored."""
    network = read_network(ordinary)
    table = _weights(model)
    layers = {layer.nodes[0].number: layer.name for layer in find_layers(network)}
    operators = []
    weights: dict[str, Array] = {}
    for node in network.nodes:
        if node.kind in _OMITTED_OPERATORS:
            continue
        normalization = tuple(f"{layers.get(node.number)}/{role}" for role in ("gamma", "beta"))
        is_normalized = normalization[0] in table
        operands = [tensor for tensor in node.inputs if tensor != ABSENT_TENSOR]
        if node.kind == "RESHAPE":
            operands = operands[:1]
        elif is_normalized:
            # The normalization would cancel the bias.
            operands = operands[:2]
        weights |= {str(tensor): network.tensors[tensor].values() for tensor in operands if network.is_constant(tensor)}
        output = str(node.outputs[0])
        operators.append(Operator(node.kind.lower(), tuple(map(str, operands)), output, _options(network, node)))
        if is_normalized:
            weights |= {name: table[name] for name in normalization}
            operators.append(Operator("batch_norm", (output, *normalization), output))
        if node.options.get("fusedActivationFunction") == ActivationFunctionType.RELU:
            operators.append(Operator("relu", (output,), output))
        # A quantizer drops a ReLU6 that the output's range implements.
        elif node.kind.endswith("CONV_2D") and np.allclose(network.tensors[node.outputs[0]].limits, (0, 6), atol=0.01):
            operators.append(Operator("relu6", (output,), output))
    (fed,) = network.inputs.values()
    job = Job(operators, weights, {str(fed): x}, "classes", (y,))
    return job if model.card.classes else replace(job, loss="squares", targets=(y if y.size else x,))


def fedkeeper_job(_: bytes, model: Model, x: Array, y: Array) -> Job:
    """Return the job of `fleetfed.models.zoo.models.fedkeeper_cnn`. Its export is no guide, as it splits a layer."""
    table = _weights(model)
    weights = {}
    operators = []

    def add(kind: str, layer: str = "", **options: Any) -> None:
        names = (f"{layer}/kernel", f"{layer}/bias") if layer else ()
        for name in names:
            whole = np.concatenate([part for key, part in table.items() if key.startswith(name)])
            weights[name] = np.ascontiguousarray(np.moveaxis(whole, -1, 0))
        operators.append(Operator(kind, ("x", *names), "x", options))

    for layer in ("conv1", "conv2"):
        add("conv_2d", layer, strides=(1, 1), padding=((0, 0), (0, 0)))
        add("relu")
        add("max_pool_2d", size=(2, 2), strides=(2, 2))
    add("reshape", shape=(-1,))
    add("fully_connected", "hidden")
    add("relu")
    add("fully_connected", "scores")
    return Job(operators, weights, {"x": x}, "classes", (y,))


def lstm_job(_: bytes, model: Model, x: Array, y: Array) -> Job:
    """Return the job of a Keras model with an LSTM and a dense layer."""
    weights = {name: np.ascontiguousarray(values.T) for name, values in _weights(model).items()}
    names = list(weights)
    operators = [Operator("lstm", ("x", *names[:3]), "state"), Operator("fully_connected", ("state", *names[3:]), "y")]
    return Job(operators, weights, {"x": x}, "classes", (y,))


def yolo_job(ordinary: bytes, model: Model, x: Array, y: Array) -> Job:
    """Return the job of a YOLOv8 whose first class learns.

    Like our step, the frameworks take the boxes from the frozen base, and score only that class.
    """
    assert model.card.objects is not None
    network = read_network(ordinary)
    classes = model.card.objects.classes
    activated = {node.inputs[0] for node in network.nodes if node.kind == "LOGISTIC"}
    heads = [
        node
        for node in network.nodes
        if node.kind == "CONV_2D"
        and network.tensors[node.outputs[0]].shape[-1] == classes
        and node.outputs[0] not in activated
    ]
    # The candidates of the finest grid come first.
    heads.sort(key=lambda node: -network.tensors[node.outputs[0]].shape[1])
    original = Original(ordinary, network, [node.inputs[0] for node in heads])
    runs = [original.run([picture]) for picture in x]
    operators = []
    weights = {}
    feeds = {}
    for node in heads:
        features, kernel, bias = node.inputs
        feeds[str(features)] = np.concatenate([run[features].reshape(1, -1, classes) for run in runs])
        weights[str(kernel)] = network.tensors[kernel].values()[:1, 0, 0]
        weights[str(bias)] = network.tensors[bias].values()[:1]
        operators.append(Operator("fully_connected", tuple(map(str, node.inputs)), str(node.outputs[0])))
    operators.append(Operator("concatenation", tuple(operator.output for operator in operators), "logits"))
    return Job(operators, weights, feeds, "boxes", (model.infer(x)[..., :4], y[..., 1:]))


def _weights(model: Model) -> dict[str, Array]:
    parts = split_weights(model.get_weights(), model.card.table)
    return {slot.name: part for slot, part in zip(model.card.tensors, parts, strict=True)}


def _options(network: Network, node: Node) -> dict[str, Any]:
    output = network.tensors[node.outputs[0]].shape
    if node.kind == "RESHAPE":
        return {"shape": output[1:]}
    if "strideH" not in node.options:
        return {}
    strides = node.options["strideH"], node.options["strideW"]
    if node.kind.endswith("POOL_2D"):
        assert node.options["padding"] == Padding.VALID
        return {"size": (node.options["filterHeight"], node.options["filterWidth"]), "strides": strides}
    image, kernel = (network.tensors[tensor].shape for tensor in node.inputs[:2])
    missing = [max((output[axis] - 1) * strides[axis - 1] + kernel[axis] - image[axis], 0) for axis in (1, 2)]
    return {"strides": strides, "padding": tuple((amount // 2, amount - amount // 2) for amount in missing)}
