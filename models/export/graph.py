"""An editable view of one function in a .tflite file: operators, tensors and constants. Needs no TensorFlow."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final

import flatbuffers
import numpy as np
from ai_edge_litert import schema_py_generated as schema
from numpy.typing import NDArray

from fleetfed.shared.model.flatbuffer import address_of
from fleetfed.shared.model.table import FLOAT32, TensorSlot

Operator = schema.BuiltinOperator
_BUFFER_ALIGNMENT_BYTES: Final = 16
"""Microcontrollers read constants in place, so they must be aligned in the file."""
_DEDUPLICATION_THRESHOLD_BYTES: Final = 1024
_DTYPE_BY_TENSOR_TYPE: Final = {
    schema.TensorType.FLOAT32: np.float32,
    schema.TensorType.FLOAT16: np.float16,
    schema.TensorType.INT32: np.int32,
    schema.TensorType.INT64: np.int64,
    schema.TensorType.INT8: np.int8,
    schema.TensorType.UINT8: np.uint8,
    schema.TensorType.BOOL: np.bool_,
}


class Graph:
    """One subgraph of a parsed file.

    Attributes:
        model: the whole file, as the schema's objects.
        body: the subgraph.
    """

    def __init__(self, model: Any, index: int) -> None:
        self.model = model
        self.body = model.subgraphs[index]

    def kind(self, operator: Any) -> int:
        """Return an operator's builtin code, one of `Operator`."""
        code = self.model.operatorCodes[operator.opcodeIndex]
        return int(max(code.builtinCode, code.deprecatedBuiltinCode))

    def operators(self, *kinds: int) -> Iterator[Any]:
        """Return the operators of the given kinds, in order."""
        return (operator for operator in list(self.body.operators) if self.kind(operator) in kinds)

    def constant(self, tensor: int) -> NDArray[Any] | None:
        """Return a constant tensor's values, or None if the tensor is computed or is an input."""
        if tensor < 0:
            return None
        entry = self.body.tensors[tensor]
        data = self.model.buffers[entry.buffer].data
        if data is None or not len(data) or entry.type not in _DTYPE_BY_TENSOR_TYPE:
            return None
        shape = () if entry.shape is None else tuple(entry.shape)
        return np.frombuffer(np.asarray(data, np.uint8).tobytes(), _DTYPE_BY_TENSOR_TYPE[entry.type]).reshape(shape)

    def make_constant(self, tensor: int, values: NDArray[Any]) -> None:
        """Turn a tensor into a constant with these values."""
        entry = self.body.tensors[tensor]
        buffer = schema.BufferT()
        buffer.data = np.frombuffer(np.ascontiguousarray(values).tobytes(), np.uint8)
        self.model.buffers.append(buffer)
        entry.buffer = len(self.model.buffers) - 1
        entry.type = next(tensor_type for tensor_type, dtype in _DTYPE_BY_TENSOR_TYPE.items() if dtype == values.dtype)
        entry.shape = np.asarray(values.shape, np.int32)
        entry.shapeSignature = None

    def add_constant(self, values: NDArray[Any]) -> int:
        """Add a constant tensor and return its index."""
        tensor = schema.TensorT()
        tensor.quantization = schema.QuantizationParametersT()
        self.body.tensors.append(tensor)
        self.make_constant(len(self.body.tensors) - 1, values)
        return len(self.body.tensors) - 1

    def producers(self) -> dict[int, Any]:
        """Return the operator that computes each tensor."""
        return {int(tensor): operator for operator in self.body.operators for tensor in operator.outputs}

    def uses(self, tensor: int) -> int:
        """Return how often a tensor is read or returned."""
        reads = sum(int(np.count_nonzero(np.asarray(operator.inputs) == tensor)) for operator in self.body.operators)
        return reads + int(np.count_nonzero(np.asarray(self.body.outputs) == tensor))

    def remove(self, operators: Sequence[Any]) -> None:
        """Remove operators."""
        removed_ids = {id(operator) for operator in operators}
        self.body.operators = [operator for operator in self.body.operators if id(operator) not in removed_ids]

    def reader(self, tensor: int) -> Any:
        """Return the only operator that reads a tensor; None if there are several, or if the tensor is returned."""
        if self.uses(tensor) != 1:
            return None
        return next((operator for operator in self.body.operators if tensor in operator.inputs), None)

    def code(self, kind: int, version: int) -> int:
        """Return the index of an operator's code in the file, and add the code if it is missing."""
        for index, existing in enumerate(self.model.operatorCodes):
            if max(existing.builtinCode, existing.deprecatedBuiltinCode) == kind and existing.version >= version:
                return index
        code = schema.OperatorCodeT()
        # Readers that predate `builtinCode` use the narrower `deprecatedBuiltinCode`.
        code.builtinCode, code.deprecatedBuiltinCode, code.version = kind, min(kind, 127), version
        self.model.operatorCodes.append(code)
        return len(self.model.operatorCodes) - 1


def parse(data: bytes | bytearray) -> Any:
    """Read a .tflite into the schema's objects."""
    return schema.ModelT.InitFromObj(schema.Model.GetRootAsModel(data, 0))


def write(model: Any) -> bytes:
    """Encode a file without its unreferenced parts. Do not use ``model`` afterwards."""
    _drop_unused(model)
    return encode_aligned(model)


def encode_aligned(model: Any) -> bytes:
    """Encode a file with aligned buffers, which microcontrollers need. Do not use ``model`` afterwards."""
    model.buffers = [_AlignedBuffer(buffer.data) for buffer in model.buffers]
    return encode(model)


def encode(model: Any) -> bytes:
    """Encode a file without pruning it or aligning its buffers."""
    builder = flatbuffers.Builder(1 << 20)
    builder.Finish(model.Pack(builder), b"TFL3")
    return bytes(builder.Output())


def interpreter_of(data: bytes) -> Any:
    """Return an interpreter without delegates, so that every tensor can be inspected."""
    from ai_edge_litert.interpreter import Interpreter, OpResolverType

    kind = OpResolverType.BUILTIN_WITHOUT_DEFAULT_DELEGATES
    return Interpreter(model_content=data, experimental_op_resolver_type=kind)


def constants(data: bytes) -> tuple[TensorSlot, ...]:
    """Find the float32 constants of a file, in the order of their offsets."""
    root = schema.Model.GetRootAsModel(data, 0)
    start = address_of(np.frombuffer(data, np.uint8))
    shape_by_offset: dict[int, tuple[int, ...]] = {}
    for graph in (root.Subgraphs(index) for index in range(root.SubgraphsLength())):
        for tensor in (graph.Tensors(index) for index in range(graph.TensorsLength())):
            content = root.Buffers(tensor.Buffer())
            if tensor.Type() == schema.TensorType.FLOAT32 and not content.DataIsNone():
                shape = tuple(map(int, tensor.ShapeAsNumpy())) if tensor.ShapeLength() else (1,)
                shape_by_offset[address_of(content.DataAsNumpy()) - start] = shape
    return tuple(
        TensorSlot(name=f"constant_{number:03}", shape=shape_by_offset[offset], dtype=FLOAT32, offset=offset)
        for number, offset in enumerate(sorted(shape_by_offset))
    )


class _AlignedBuffer(schema.BufferT):  # type: ignore[misc]
    """A buffer whose content begins at a multiple of `_BUFFER_ALIGNMENT_BYTES`."""

    def Pack(self, builder: Any) -> Any:  # noqa: N802
        content = b"" if self.data is None else np.asarray(self.data, np.uint8).tobytes()
        vector = 0
        if content:
            builder.StartVector(1, len(content), _BUFFER_ALIGNMENT_BYTES)
            builder.head -= len(content)
            builder.Bytes[builder.head : builder.head + len(content)] = content
            vector = builder.EndVector()
        schema.BufferStart(builder)
        if content:
            schema.BufferAddData(builder, vector)
        return schema.BufferEnd(builder)


def _drop_unused(model: Any) -> None:
    codes: dict[int, int] = {}
    buffers: dict[int, int] = {0: 0}
    first_buffers: dict[bytes, int] = {}
    for graph in model.subgraphs:
        new_indices = _drop_unused_tensors(graph)
        for operator in graph.operators:
            operator.opcodeIndex = codes.setdefault(operator.opcodeIndex, len(codes))
        if graph is model.subgraphs[0]:
            for end in (*model.signatureDefs[0].inputs, *model.signatureDefs[0].outputs):
                end.tensorIndex = new_indices[end.tensorIndex]
        for tensor in graph.tensors:
            content = model.buffers[tensor.buffer].data
            # Merge equal constants, which the steps of a loop produce. Small or uniform constants are not merged: they
            # may be equal by chance in one version but not in the next, which would change the weight table.
            if content is not None and len(content) > _DEDUPLICATION_THRESHOLD_BYTES and np.ptp(content):
                tensor.buffer = first_buffers.setdefault(np.asarray(content).tobytes(), tensor.buffer)
            tensor.buffer = buffers.setdefault(tensor.buffer, len(buffers))
    # The converter's metadata, such as the minimum runtime version, does not apply to a rewritten file.
    model.metadata = model.metadataBuffer = None
    model.operatorCodes = [model.operatorCodes[old] for old in codes]
    model.buffers = [model.buffers[old] for old in buffers]


def _drop_unused_tensors(graph: Any) -> dict[int, int]:
    """Drop a subgraph's unused tensors and renumber the rest. Return a map from old to new indices."""
    used = {int(tensor) for tensor in (*graph.inputs, *graph.outputs)}
    for operator in graph.operators:
        for tensor in (*operator.inputs, *operator.outputs):
            if tensor >= 0:
                used.add(int(tensor))
    old_indices = sorted(used)
    new_indices = {old: new for new, old in enumerate(old_indices)}
    # The index -1 marks an omitted optional input.
    new_indices[-1] = -1
    for user in (*graph.operators, graph):
        user.inputs = [new_indices[int(tensor)] for tensor in user.inputs]
        user.outputs = [new_indices[int(tensor)] for tensor in user.outputs]
    graph.tensors = [graph.tensors[old] for old in old_indices]
    return new_indices
