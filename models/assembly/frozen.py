"""Store large frozen weights as float16 or int8; the runtime unpacks them once when it loads the file."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from typing import Any

import numpy as np
from ai_edge_litert import schema_py_generated as schema
from numpy.typing import NDArray

from fleetfed.models.assembly.encoding import encode
from fleetfed.models.assembly.flatfile import content_of, kind_of
from fleetfed.models.assembly.sentinels import locate
from fleetfed.shared.model.table import TensorSlot

_MIN_PACKED_BYTES = 1024
"""Packing a smaller constant gains nothing."""


def pack_constants(data: bytes, slots: Sequence[TensorSlot], kind: str) -> tuple[bytes, tuple[TensorSlot, ...]]:
    """Pack the constants of a file.

    Args:
        data: the file, in which the values of each weight occur exactly once.
        slots: where the weights are.
        kind: float16, or int8 with a scale for each channel.

    Returns:
        The smaller file, and where the weights are in it.

    Raises:
        ConfigError: a weight was not found again.
    """
    weights = [np.frombuffer(data, "<f4", slot.size, slot.offset).reshape(slot.shape) for slot in slots]
    model = schema.ModelT.InitFromObj(schema.Model.GetRootAsModel(data, 0))
    unpack = schema.OperatorCodeT()
    unpack.builtinCode = unpack.deprecatedBuiltinCode = schema.BuiltinOperator.DEQUANTIZE
    unpack.version = 3 if kind == "float16" else 5
    model.operatorCodes.append(unpack)
    packed: dict[tuple[int, ...], Any] = {}
    for graph in model.subgraphs:
        initializers = {
            int(tensor)
            for operator in graph.operators
            if kind_of(model, operator) == schema.BuiltinOperator.ASSIGN_VARIABLE
            for tensor in operator.inputs
        }
        for index, tensor in enumerate(list(graph.tensors)):
            content = content_of(model.buffers[tensor.buffer])
            if tensor.type != schema.TensorType.FLOAT32 or len(content) < _MIN_PACKED_BYTES or index in initializers:
                continue
            key = tensor.buffer, *tensor.shape
            if key not in packed:
                values = np.frombuffer(content, np.float32).reshape(tensor.shape)
                packed[key] = _pack(model, copy.copy(tensor), values, kind)
            _unpack_into(model, graph, index, packed[key])
    for buffer, *_ in packed:
        model.buffers[buffer].data = None
    smaller = encode(model)
    return smaller, locate(smaller, [slot.name for slot in slots], weights)


def _pack(model: Any, tensor: Any, values: NDArray[np.float32], kind: str) -> Any:
    """Add a buffer with the packed values; return the tensor that refers to that buffer."""
    packed_values: NDArray[Any]
    if kind == "float16":
        tensor.type, packed_values = schema.TensorType.FLOAT16, values.astype(np.float16)
    else:
        # Use one scale per output channel. That is a kernel's first axis, or the last for a depthwise kernel.
        axis = values.ndim - 1 if values.shape[0] == 1 else 0
        others = tuple(other for other in range(values.ndim) if other != axis)
        scale = np.maximum(np.abs(values).max(axis=others, keepdims=True), 1e-30) / np.float32(127)
        tensor.type, packed_values = schema.TensorType.INT8, np.round(values / scale).astype(np.int8)
        tensor.quantization = schema.QuantizationParametersT()
        tensor.quantization.scale = scale.reshape(-1)
        tensor.quantization.zeroPoint = np.zeros(scale.size, np.int64)
        tensor.quantization.quantizedDimension = axis
    buffer = schema.BufferT()
    buffer.data = np.frombuffer(packed_values.tobytes(), np.uint8)
    model.buffers.append(buffer)
    tensor.buffer = len(model.buffers) - 1
    return tensor


def _unpack_into(model: Any, graph: Any, index: int, packed: Any) -> None:
    """Prepend an operator that computes one of a subgraph's constants from packed values."""
    graph.tensors[index].buffer = 0
    graph.tensors.append(packed)
    operator = schema.OperatorT()
    operator.opcodeIndex = len(model.operatorCodes) - 1
    operator.inputs, operator.outputs = np.array([len(graph.tensors) - 1], np.int32), np.array([index], np.int32)
    graph.operators.insert(0, operator)
