"""Fuse a product with the scaling, bias and activation that follow it, as accelerators and XNNPACK expect."""

from __future__ import annotations

from typing import Any, Final

import numpy as np
from ai_edge_litert import schema_py_generated as schema

from fleetfed.models.export.graph import Graph, Operator

_NO_ACTIVATION: Final = schema.ActivationFunctionType.NONE
_FUSED_ACTIVATION_BY_OPERATOR: Final = {
    Operator.RELU: schema.ActivationFunctionType.RELU,
    Operator.RELU6: schema.ActivationFunctionType.RELU6,
}
_CHANNEL_AXIS_BY_PRODUCT: Final = {Operator.CONV_2D: 0, Operator.DEPTHWISE_CONV_2D: 3, Operator.FULLY_CONNECTED: 0}
"""The axis of each operator's kernel that holds the output channels."""


def fuse(graph: Graph) -> None:
    """Convert products with constant matrices to dense layers, and fuse the following operators into them."""
    transposes: dict[int, int] = {}
    for operator in graph.operators(Operator.BATCH_MATMUL):
        _make_dense(graph, operator, transposes)
    for operator in graph.operators(Operator.FULLY_CONNECTED):
        _make_convolution(graph, operator)
    for operator in graph.operators(*_CHANNEL_AXIS_BY_PRODUCT):
        while _fuse_next(graph, operator):
            pass


def _make_dense(graph: Graph, operator: Any, transposes: dict[int, int]) -> None:
    """Convert a product with a constant matrix to a dense layer. ``transposes`` caches each matrix's transpose."""
    left, right = (int(tensor) for tensor in operator.inputs)
    kernel = graph.constant(right)
    options = operator.builtinOptions
    if kernel is None or kernel.ndim != 2 or kernel.dtype != np.float32 or options.adjX:
        return
    if right not in transposes:
        transposes[right] = right if options.adjY else graph.add_constant(kernel.T)
    dense = schema.FullyConnectedOptionsT()
    dense.keepNumDims = len(graph.body.tensors[left].shape) > 2
    operator.inputs = [left, transposes[right], -1]
    operator.builtinOptions = dense
    operator.builtinOptionsType = schema.BuiltinOptions.FullyConnectedOptions
    operator.opcodeIndex = graph.code(Operator.FULLY_CONNECTED, 5 if dense.keepNumDims else 1)


def _make_convolution(graph: Graph, dense: Any) -> None:
    """Restore the 1x1 convolution that the builder writes as a product between two reshapes."""
    before = next(
        (reshape for reshape in graph.operators(Operator.RESHAPE) if dense.inputs[0] in reshape.outputs), None
    )
    after = graph.reader(int(dense.outputs[0]))
    kernel = graph.constant(int(dense.inputs[1]))
    if before is None or after is None or kernel is None or graph.kind(after) != Operator.RESHAPE:
        return
    source, target = (graph.body.tensors[int(tensor)] for tensor in (before.inputs[0], after.outputs[0]))
    if len(source.shape) != 4 or [*source.shape[:3], len(kernel)] != [*target.shape]:
        return
    if source.shape[3] != kernel.shape[1]:
        return
    options = schema.Conv2DOptionsT()
    options.padding = schema.Padding.VALID
    options.strideW = 1
    options.strideH = 1
    dense.inputs = [
        int(before.inputs[0]),
        graph.add_constant(kernel[:, None, None, :]),
        graph.add_constant(np.zeros(len(kernel), np.float32)),
    ]
    dense.outputs = after.outputs
    dense.builtinOptions = options
    dense.builtinOptionsType = schema.BuiltinOptions.Conv2DOptions
    dense.opcodeIndex = graph.code(Operator.CONV_2D, 1)
    graph.remove([after] if graph.uses(int(before.outputs[0])) else [before, after])


def _fuse_next(graph: Graph, product: Any) -> bool:
    """Fuse the next operator into a product if its kind allows that. Return whether it was fused."""
    output = int(product.outputs[0])
    following = graph.reader(output)
    if following is None or product.builtinOptions.fusedActivationFunction != _NO_ACTIVATION:
        return False
    kind = graph.kind(following)
    if kind in _FUSED_ACTIVATION_BY_OPERATOR:
        activation = _FUSED_ACTIVATION_BY_OPERATOR[kind]
    elif kind in (Operator.ADD, Operator.SUB, Operator.MUL) and _fold_into_weights(graph, product, following, kind):
        # An operator without options has no activation.
        activation = getattr(following.builtinOptions, "fusedActivationFunction", _NO_ACTIVATION)
    else:
        return False
    product.builtinOptions.fusedActivationFunction = activation
    product.outputs = following.outputs
    graph.remove([following])
    return True


def _fold_into_weights(graph: Graph, product: Any, following: Any, kind: int) -> bool:
    """Fold a scalar or per-channel constant into the kernel and bias. Return whether that was possible."""
    first, second = (int(tensor) for tensor in following.inputs)
    if kind == Operator.SUB and second == int(product.outputs[0]):
        return False
    factor = graph.constant(second if first == int(product.outputs[0]) else first)
    kernel = graph.constant(int(product.inputs[1]))
    if factor is None or kernel is None or kernel.dtype != np.float32:
        return False
    axis = _CHANNEL_AXIS_BY_PRODUCT[graph.kind(product)]
    channels = kernel.shape[axis]
    if factor.size not in (1, channels) or (factor.ndim and factor.shape[-1] != factor.size):
        return False
    values = np.broadcast_to(factor.reshape(-1), (channels,))
    bias = graph.constant(int(product.inputs[2])) if len(product.inputs) > 2 else None
    if bias is None and len(product.inputs) > 2 and product.inputs[2] >= 0:
        return False
    bias = np.zeros(channels, np.float32) if bias is None else bias
    # Copy the kernel only for MUL, so that layers with tied weights still share it after a bias is added.
    kernel_tensor = int(product.inputs[1])
    if kind == Operator.MUL:
        shape = [1] * kernel.ndim
        shape[axis] = channels
        kernel_tensor = graph.add_constant(kernel * values.reshape(shape))
        bias = bias * values
    else:
        bias = bias + (values if kind == Operator.ADD else -values)
    product.inputs = [int(product.inputs[0]), kernel_tensor, graph.add_constant(bias)]
    return True
