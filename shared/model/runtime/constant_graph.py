"""Make a .tflite that runs one forward signature of a trainable file with constant weights.

XNNPACK takes only a convolution whose kernel is constant, and the builtin operator is about five times slower. So the
signature is copied without the operators that read variables, or that only compute with weights. NumPy computes their
results. The file itself stays as it is, so this works for every builder's files.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import Final

import numpy as np

from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.flatbuffer import Table, view
from fleetfed.shared.model.runtime.flatbuffer_prefix import Prefix

MIN_MULTIPLICATIONS = 500_000
"""Per example. Below this, opening another interpreter for each set of weights costs more than it saves."""

# The fields of the tables in TFLite's schema.
_VERSION, _OPERATOR_CODES, _SUBGRAPHS, _BUFFERS, _SIGNATURES = 0, 1, 2, 4, 7
_TENSORS, _INPUTS, _OUTPUTS, _OPERATORS = 0, 1, 2, 3
_SIGNATURE_INPUTS, _SIGNATURE_OUTPUTS, _SIGNATURE_KEY, _SIGNATURE_SUBGRAPH = 0, 1, 2, 4
_SHAPE, _TYPE, _BUFFER, _NAME = 0, 1, 2, 3
_CODE_INDEX, _OPTIONS = 0, 4
_SMALL_CODE, _CODE = 0, 3
_DATA, _ACTIVATION, _INITIALIZER, _VARIABLE_NAME = 0, 0, 0, 1

_DTYPES: Final = {0: "<f4", 2: "<i4"}
_CALL_ONCE, _VAR_HANDLE, _READ_VARIABLE, _ASSIGN_VARIABLE, _IF, _WHILE = 129, 142, 143, 144, 118, 119
_ADD, _MUL, _SUB, _RSQRT, _RESHAPE, _TRANSPOSE = 0, 18, 41, 76, 22, 39
_CONVOLUTIONS: Final = (3, 4, 67)
"""The plain, the depthwise and the transposed one. The kernel is the second input of each."""
_FUNCTIONS: Final[Mapping[int, Callable[..., Array]]] = {
    _READ_VARIABLE: np.asarray,
    _ADD: np.add,
    _MUL: np.multiply,
    _SUB: np.subtract,
    _RSQRT: lambda values: 1 / np.sqrt(values),
    _RESHAPE: np.reshape,
    _TRANSPOSE: np.transpose,
}
"""Any other operator stays in the graph."""


@dataclass(frozen=True, slots=True)
class _Operator:
    table: Table
    code: int
    inputs: list[int]
    outputs: list[int]

    def option(self, field: int, dtype: str) -> int:
        options = self.table.table(_OPTIONS)
        return options.integer(field, dtype) if options else 0

    @property
    def variable(self) -> bytes:
        options = self.table.table(_OPTIONS)
        return options.vector(_VARIABLE_NAME, "u1").tobytes() if options else b""


@dataclass(frozen=True, slots=True)
class _Stored:
    """The place of a constant's values in the file."""

    offset: int
    dtype: str
    shape: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class ConstantGraph:
    """The layout of one signature with constant weights. It holds only positions, so it fits every version of a model.

    Attributes:
        stored: the tensors whose values are in the file, by index. A variable's handle stands for its first value.
        computed: the operators that NumPy runs, each as its code, its inputs and its output.
        constants: the positions of the shape and the name of each computed tensor that the graph still uses.
        vectors: the positions of the tables in the file's vectors of buffers, tensors and remaining operators.
        model, subgraph, signature: the positions of the objects that these tables keep, by field.
    """

    stored: Mapping[int, _Stored]
    computed: list[tuple[int, list[int], int]]
    constants: Mapping[int, Mapping[int, int]]
    vectors: tuple[Array, Array, Array]
    model: Mapping[int, int]
    subgraph: Mapping[int, int]
    signature: Mapping[int, int]

    @classmethod
    def find(cls, file: bytes | memoryview, signature: str) -> ConstantGraph | None:
        """Return None if the signature's convolutions are small, or if it needs a loop or changes a variable.

        Also return None for a file with a frozen base, which gains little, and whose copy would be large.

        Raises:
            ValueError: the file is corrupt.
        """
        root = Table.root(file, b"TFL3")
        signatures = {table.vector(_SIGNATURE_KEY, "u1").tobytes(): table for table in root.entries(_SIGNATURES)}
        if b"base" in signatures or (definition := signatures.get(signature.encode())) is None:
            return None
        graph = root.entry(_SUBGRAPHS, definition.integer(_SIGNATURE_SUBGRAPH, "<u4"))
        if _count_multiplications(root, graph) < MIN_MULTIPLICATIONS:
            return None
        stored, computed, remaining = _split(root, graph)
        if any(operator.code in (_READ_VARIABLE, _ASSIGN_VARIABLE, _IF, _WHILE) for operator in remaining):
            return None
        results = {output for _, _, output in computed}
        used = {
            *graph.vector(_OUTPUTS, "<i4").tolist(),
            *(tensor for operator in remaining for tensor in operator.inputs),
        }
        kept_operators = np.array([operator.table.position for operator in remaining])
        return cls(
            stored=stored,
            computed=computed,
            constants={index: graph.entry(_TENSORS, index).references(_SHAPE, _NAME) for index in results & used},
            vectors=(root.positions(_BUFFERS), graph.positions(_TENSORS), kept_operators),
            model=root.references(_OPERATOR_CODES),
            subgraph=graph.references(_INPUTS, _OUTPUTS),
            signature=definition.references(_SIGNATURE_INPUTS, _SIGNATURE_OUTPUTS, _SIGNATURE_KEY),
        )

    def write(self, file: bytes | memoryview, weights: Mapping[int, Array] | None = None) -> bytes:
        """Return the new file. ``weights`` replace those that the file has at these offsets.

        Raises:
            ValueError: the operators do not fit their tensors.
        """
        values = {index: _read(file, stored, weights or {}) for index, stored in self.stored.items()}
        # Diverged weights give NaN, as they do in the runtime.
        with np.errstate(all="ignore"):
            for code, inputs, output in self.computed:
                values[output] = np.asarray(_FUNCTIONS[code](*(values[index] for index in inputs)), "<f4")
        prefix = Prefix()
        buffers, tensors, operators = (vector.tolist() for vector in self.vectors)
        for index, references in self.constants.items():
            tensors[index] = prefix.table(references, {_BUFFER: len(buffers)})
            buffers.append(prefix.table({_DATA: prefix.data(values[index])}))
        graph = prefix.table({**self.subgraph, _TENSORS: prefix.tables(tensors), _OPERATORS: prefix.tables(operators)})
        vectors = {_SUBGRAPHS: [graph], _BUFFERS: buffers, _SIGNATURES: [prefix.table(self.signature)]}
        references = {**self.model, **{field: prefix.tables(tables) for field, tables in vectors.items()}}
        return prefix.finish(prefix.table(references, {_VERSION: 3}), file)


def _count_multiplications(root: Table, graph: Table) -> int:
    """Return the multiplications for one example in the convolutions whose kernel is not a constant yet."""
    total = 0
    for operator in _operators(root, graph, _CONVOLUTIONS):
        (_, kernel, *_), (result,) = operator.inputs, operator.outputs
        kernel_shape, shape = (graph.entry(_TENSORS, index).vector(_SHAPE, "<i4") for index in (kernel, result))
        if _find_stored(root, graph, kernel) is None:
            total += math.prod([*kernel_shape.tolist(), *shape[1:-1].tolist()])
    return total


def _operators(root: Table, graph: Table, only: Collection[int] = ()) -> Iterator[_Operator]:
    codes = [
        max(entry.integer(_SMALL_CODE, "i1"), entry.integer(_CODE, "<i4")) for entry in root.entries(_OPERATOR_CODES)
    ]
    for table in graph.entries(_OPERATORS):
        if (index := table.integer(_CODE_INDEX, "<u4")) >= len(codes):
            raise ValueError("an operator has no code")
        if not only or codes[index] in only:
            inputs, outputs = (table.vector(field, "<i4").tolist() for field in (_INPUTS, _OUTPUTS))
            yield _Operator(table, codes[index], inputs, outputs)


def _split(root: Table, graph: Table) -> tuple[dict[int, _Stored], list[tuple[int, list[int], int]], list[_Operator]]:
    """Return `ConstantGraph.stored` and `ConstantGraph.computed`, and the operators that remain."""
    variables: dict[bytes, _Stored | None] = {}
    stored: dict[int, _Stored | None] = {}
    computed = {}
    remaining = []
    for operator in _operators(root, graph):
        if operator.code == _CALL_ONCE:
            variables = _first_values(root, root.entry(_SUBGRAPHS, operator.option(_INITIALIZER, "<i4")))
        elif operator.code == _VAR_HANDLE:
            stored |= dict.fromkeys(operator.outputs, variables.get(operator.variable))
        elif _may_compute(graph, operator):
            others = [index for index in operator.inputs if index not in computed]
            stored |= {index: _find_stored(root, graph, index) for index in others if index not in stored}
            if all(stored[index] for index in others):
                computed[operator.outputs[0]] = operator.code, operator.inputs, operator.outputs[0]
            else:
                remaining.append(operator)
        else:
            remaining.append(operator)
    return {index: place for index, place in stored.items() if place}, list(computed.values()), remaining


def _may_compute(graph: Table, operator: _Operator) -> bool:
    """Return whether NumPy has this operator, and its result is float32."""
    if operator.code not in _FUNCTIONS or len(operator.outputs) != 1:
        return False
    if len(operator.inputs) != (1 if operator.code in (_READ_VARIABLE, _RSQRT) else 2):
        return False
    if operator.code in (_RESHAPE, _TRANSPOSE) and _dtype(graph.entry(_TENSORS, operator.inputs[1])) != "<i4":
        return False
    has_activation = operator.code in (_ADD, _MUL, _SUB) and operator.option(_ACTIVATION, "i1")
    return not has_activation and _dtype(graph.entry(_TENSORS, operator.outputs[0])) == "<f4"


def _first_values(root: Table, initializer: Table) -> dict[bytes, _Stored | None]:
    """Return the constant that each variable starts with, by the variable's name."""
    operators = list(_operators(root, initializer))
    names = {
        index: operator.variable for operator in operators if operator.code == _VAR_HANDLE for index in operator.outputs
    }
    assigned = [operator.inputs for operator in operators if operator.code == _ASSIGN_VARIABLE]
    places = {value: _find_stored(root, initializer, value) for value in {value for _, value in assigned}}
    return {names[handle]: places[value] for handle, value in assigned if handle in names}


def _find_stored(root: Table, graph: Table, index: int) -> _Stored | None:
    tensor = graph.entry(_TENSORS, index)
    dtype = _dtype(tensor)
    buffer = root.entry(_BUFFERS, tensor.integer(_BUFFER, "<u4"))
    if dtype is None or not len(buffer.vector(_DATA, "u1")):
        return None
    return _Stored(buffer.references(_DATA)[_DATA] + 4, dtype, tuple(tensor.vector(_SHAPE, "<i4").tolist()))


def _dtype(tensor: Table) -> str | None:
    return _DTYPES.get(tensor.integer(_TYPE, "i1"))


def _read(file: bytes | memoryview, stored: _Stored, weights: Mapping[int, Array]) -> Array:
    if stored.offset in weights:
        return weights[stored.offset].reshape(stored.shape)
    return view(file, stored.offset, stored.dtype, math.prod(stored.shape)).reshape(stored.shape)
