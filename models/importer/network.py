"""Read an ordinary .tflite file as tensors and operators. This module runs nothing."""

from __future__ import annotations

import struct
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

import numpy as np
from ai_edge_litert import schema_py_generated as schema
from numpy.typing import NDArray

from fleetfed.models.assembly.flatfile import kind_of, needed_operators
from fleetfed.models.export.graph import parse
from fleetfed.models.importer.sparse import densify
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.flatbuffer import address_of
from fleetfed.shared.model.ordinary.stored import Grid, StoredTensor, make_grid

LSTM: Final = "UNIDIRECTIONAL_SEQUENCE_LSTM"
WHILE: Final = "WHILE"
ABSENT_TENSOR: Final = -1
"""The tensor index of an omitted optional input."""

_OPERATOR_NAME_BY_CODE: Final = {code: name for name, code in vars(schema.BuiltinOperator).items() if name.isupper()}
_DTYPE_BY_TENSOR_TYPE: Final = {
    getattr(schema.TensorType, name.upper()): np.dtype(name)
    for name in ("float32", "float16", "int64", "int32", "int16", "int8", "uint8", "bool", "complex64")
}
_UNSUPPORTED_DTYPE: Final = np.dtype(object)
_MAX_TENSORS_AND_OPERATORS: Final = 200_000
"""Without a limit, the parser could follow millions of references to the same few bytes."""
_CORRUPTION_ERRORS: Final = (ValueError, TypeError, LookupError, AttributeError, OverflowError, struct.error)
"""The schema's accessors check nothing, so a corrupt file fails with any of these."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Node:
    """One operator of the file. ``number`` is its index, and ``kind`` is its builtin or custom name."""

    number: int
    kind: str
    inputs: tuple[int, ...]
    outputs: tuple[int, ...]
    options: Mapping[str, Any] = field(default_factory=dict)
    is_custom: bool = False

    def input(self, position: int) -> int:
        """Return the tensor index of an optional input, or `ABSENT_TENSOR`."""
        return self.inputs[position] if position < len(self.inputs) else ABSENT_TENSOR


@dataclass(frozen=True, slots=True, kw_only=True)
class Network:
    """A subgraph of a file, usually the main one. Nodes, inputs and outputs refer to tensors by index."""

    tensors: Sequence[StoredTensor]
    nodes: Sequence[Node]
    inputs: Mapping[str, int]
    outputs: Mapping[str, int]

    def values(self, tensor: int) -> NDArray[Any] | None:
        """Return the values of a constant, as float32 if they are real numbers; None for other tensors."""
        stored = self.tensors[tensor]
        if tensor == ABSENT_TENSOR or stored.raw is None:
            return None
        return stored.values()

    def is_constant(self, tensor: int) -> bool:
        """Return whether the file holds a tensor's values."""
        return tensor != ABSENT_TENSOR and self.tensors[tensor].raw is not None

    def producer(self, tensor: int) -> Node | None:
        """Return the operator that computes a tensor, or None."""
        return next((node for node in self.nodes if tensor in node.outputs), None)

    def ending_at(self, outputs: Mapping[str, int]) -> Network:
        """Return the part of the network that computes the given tensors."""
        nodes = needed_operators(self.nodes, outputs.values())
        used = {tensor for node in nodes for tensor in node.inputs}
        inputs = {name: tensor for name, tensor in self.inputs.items() if tensor in used}
        # Do not train a constant that other parts of the file also read, because their results would change too.
        tensors = list(self.tensors)
        kept_numbers = {node.number for node in nodes}
        for node in self.nodes:
            if node.number not in kept_numbers:
                for shared in used.intersection(node.inputs) - {ABSENT_TENSOR}:
                    tensors[shared] = replace(tensors[shared], is_unshared=False)
        return replace(self, tensors=tensors, nodes=nodes, inputs=inputs, outputs=outputs)

    def with_dependents(self, tensors: Iterable[int]) -> set[int]:
        """Return these tensors together with all tensors whose values depend on them."""
        dependents = set(tensors)
        for node in self.nodes:
            if node.kind not in ("SHAPE", "ZEROS_LIKE") and not dependents.isdisjoint(node.inputs):
                dependents.update(node.outputs)
        return dependents

    def describe(self, node: Node) -> str:
        """Name an operator as a viewer such as Netron shows it."""
        return f"operator {node.number} ({node.kind}, output {self.tensors[node.outputs[0]].name!r})"


def parse_original(data: bytes | bytearray) -> Any:
    """Parse a file into the schema's objects. All buffers, even those after the flatbuffer, are views of ``data``."""
    if data[4:8] != b"TFL3":
        raise ValueError("it does not begin with TFLite's file identifier")
    root = schema.Model.GetRootAsModel(data, 0)
    entries = root.BuffersLength() + root.SubgraphsLength()
    for index in range(min(root.SubgraphsLength(), _MAX_TENSORS_AND_OPERATORS)):
        entries += root.Subgraphs(index).TensorsLength() + root.Subgraphs(index).OperatorsLength()
    if entries > _MAX_TENSORS_AND_OPERATORS:
        raise ValueError(f"it lists {entries:,} tensors and operators, and the limit is {_MAX_TENSORS_AND_OPERATORS:,}")
    model = parse(data)
    for buffer in model.buffers:
        if buffer.offset > 1:
            buffer.data = np.frombuffer(data, np.uint8, buffer.size, buffer.offset)
            buffer.offset = 0
            buffer.size = 0
    return model


def read_network(data: bytes | bytearray) -> Network:
    """Parse a file. If ``data`` is a ``bytearray``, the constants and scales are writable views of it.

    Raises:
        ConfigError: the file is corrupt, or is already a trainable file built by FleetFed.
    """
    try:
        return _read(parse_original(data))
    except _CORRUPTION_ERRORS as error:
        raise _invalid_file(error) from error


def read_subgraph(model: Any, index: int) -> Network:
    """Return a loop's condition or body from a parsed file. Its inputs and outputs are named by their positions.

    Raises:
        ConfigError: the subgraph is corrupt.
    """
    body = model.subgraphs[index]
    try:
        tensors = [_stored(model, number, tensor) for number, tensor in enumerate(body.tensors)]
        nodes = [_node(model, number, operator, len(tensors)) for number, operator in enumerate(body.operators or ())]
        inputs = {str(position): number for position, number in enumerate(_listed_tensors(body.inputs, tensors))}
        outputs = {str(position): number for position, number in enumerate(_listed_tensors(body.outputs, tensors))}
    except _CORRUPTION_ERRORS as error:
        raise _invalid_file(error) from error
    return Network(tensors=tensors, nodes=nodes, inputs=inputs, outputs=outputs)


def _invalid_file(error: Exception) -> ConfigError:
    return ConfigError(f"it is not a valid .tflite file ({error}). Copy or convert the model again")


def _read(model: Any) -> Network:
    signatures = model.signatureDefs or []
    if any(candidate.signatureKey == b"train_sgd" for candidate in signatures):
        raise ConfigError("FleetFed has built it, but its .card file is missing. Put the card in the same directory")
    body = model.subgraphs[0]
    tensors = _mark_unshared([_stored(model, number, tensor) for number, tensor in enumerate(body.tensors)])
    signature = next((candidate for candidate in signatures if candidate.subgraphIndex == 0), schema.SignatureDefT())
    inputs = _name_tensors(body.inputs, signature.inputs, tensors)
    outputs = _name_tensors(body.outputs, signature.outputs, tensors)
    # Drop each DEQUANTIZE of a constant, such as a float16 kernel. Its consumers read the constant directly.
    # One without the DENSIFY that its constant needs stays, for `find_problems`.
    packed: dict[int, int] = {}
    nodes = []
    for number, operator in enumerate(body.operators):
        node = _node(model, number, operator, len(tensors))
        if node.kind == "DENSIFY" and tensors[node.inputs[0]].is_sparse:
            dense = tensors[node.inputs[0]].raw
            tensors[node.outputs[0]] = replace(tensors[node.outputs[0]], raw=dense, is_sparse=True)
        elif (
            node.kind == "DEQUANTIZE"
            and tensors[node.inputs[0]].raw is not None
            and body.tensors[node.inputs[0]].sparsity is None
        ):
            packed[node.outputs[0]] = node.inputs[0]
        elif node.outputs:
            nodes.append(
                replace(node, inputs=tuple(packed.get(input_number, input_number) for input_number in node.inputs))
            )
    return Network(tensors=tensors, nodes=nodes, inputs=inputs, outputs=outputs)


def _stored(model: Any, number: int, tensor: Any) -> StoredTensor:
    name = _text(tensor.name) or str(number)
    shape = _integers(tensor.shape)
    dtype = _DTYPE_BY_TENSOR_TYPE.get(tensor.type, _UNSUPPORTED_DTYPE)
    if dtype == _UNSUPPORTED_DTYPE:
        return StoredTensor(name=name, shape=shape, dtype=dtype)
    content = model.buffers[tensor.buffer].data
    raw = None
    is_sparse = tensor.sparsity is not None
    try:
        if is_sparse:
            raw = densify(np.frombuffer(b"" if content is None else content, dtype), tensor.sparsity, shape)
        elif content is not None and len(content):
            raw = np.frombuffer(content, dtype).reshape(shape)
        grid = _grid(tensor.quantization, shape) if dtype.kind in "iu" else None
    except ValueError as error:
        raise ValueError(f"tensor {name!r}: {error}") from error
    sizes = zip(_integers(tensor.shapeSignature)[1:], shape[1:], strict=False)
    return StoredTensor(
        name=name, shape=shape, dtype=dtype, raw=raw, grid=grid, is_resizable=(-1, 1) in sizes, is_sparse=is_sparse
    )


def _grid(quantization: Any, shape: tuple[int, ...]) -> Grid | None:
    if quantization is None or quantization.scale is None:
        return None
    zero = np.zeros(1, np.int64) if quantization.zeroPoint is None else quantization.zeroPoint
    return make_grid(quantization.scale, zero, quantization.quantizedDimension, shape)


def _mark_unshared(tensors: Sequence[StoredTensor]) -> list[StoredTensor]:
    """Mark the constants whose bytes no other tensor shares. Converters store equal constants only once."""

    def addresses(tensor: StoredTensor) -> list[int]:
        arrays = tensor.raw, tensor.grid.scale if tensor.grid else None
        return [address_of(array) for array in arrays if array is not None]

    users = Counter(address for tensor in tensors for address in addresses(tensor))
    marked = []
    for tensor in tensors:
        # The file has no room for the omitted values of a sparse constant, so that cannot be trained either.
        has_own_bytes = tensor.raw is not None and not tensor.is_sparse
        is_unshared = has_own_bytes and all(users[address] == 1 for address in addresses(tensor))
        marked.append(replace(tensor, is_unshared=is_unshared))
    return marked


def _node(model: Any, number: int, operator: Any, tensor_count: int) -> Node:
    code = kind_of(model, operator)
    custom = _text(model.operatorCodes[operator.opcodeIndex].customCode)
    is_custom = code == schema.BuiltinOperator.CUSTOM
    inputs = _integers(operator.inputs)
    outputs = _integers(operator.outputs)
    if not all(ABSENT_TENSOR <= tensor < tensor_count for tensor in inputs) or not all(
        0 <= tensor < tensor_count for tensor in outputs
    ):
        raise ValueError(f"operator {number} refers to a tensor that does not exist")
    return Node(
        number=number,
        kind=custom if is_custom else _OPERATOR_NAME_BY_CODE.get(code, f"builtin {code}"),
        inputs=inputs,
        outputs=outputs,
        options=getattr(operator.builtinOptions, "__dict__", {}),
        is_custom=is_custom,
    )


def _name_tensors(numbers: Any, tensor_maps: Sequence[Any] | None, tensors: Sequence[StoredTensor]) -> dict[str, int]:
    """Return inputs or outputs by their names in the signature, or else by the names of their tensors."""
    listed = _listed_tensors(numbers, tensors)
    named = {_text(tensor_map.name): int(tensor_map.tensorIndex) for tensor_map in tensor_maps or ()}
    # Prefer the signature: an export may list extra outputs, only to keep tflite-runtime from overwriting them.
    if named and set(named.values()) <= set(listed):
        return named
    named = {tensors[number].name.removeprefix("serving_default_").removesuffix(":0"): number for number in listed}
    return named if len(named) == len(listed) else {f"tensor_{number}": number for number in listed}


def _listed_tensors(numbers: Any, tensors: Sequence[StoredTensor]) -> tuple[int, ...]:
    listed = _integers(numbers)
    if not listed or min(listed) < 0 or max(listed) >= len(tensors):
        raise ValueError("an input or an output is missing")
    return listed


def _integers(vector: Any) -> tuple[int, ...]:
    return () if vector is None else tuple(map(int, vector))


def _text(raw: bytes | None) -> str:
    """Return a name that is safe to print. A converter joins the names of all fused operations, so keep the first."""
    text = (raw or b"")[:200].decode(errors="replace").partition(";")[0]
    return "".join(filter(str.isprintable, text))[-80:]
