"""Post-process a converted .tflite: put `infer` first, remove duplicates and work around a tflite-runtime bug.

The converter repeats every subgraph per signature, loop bodies and initializers included, names every tensor and gives
each its own buffer. Merging the duplicates makes a file up to three times smaller.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from copy import copy
from typing import Any

import numpy as np
from ai_edge_litert import schema_py_generated as schema

from fleetfed.models.assembly.encoding import encode, plain

_LINKS = ("initSubgraphIndex", "condSubgraphIndex", "bodySubgraphIndex", "thenSubgraphIndex", "elseSubgraphIndex")
_PRODUCT = schema.BuiltinOperator.BATCH_MATMUL
_RESHAPE = schema.BuiltinOperator.RESHAPE
_IN_PLACE = frozenset(
    {
        schema.BuiltinOperator.ADD,
        schema.BuiltinOperator.DIV,
        schema.BuiltinOperator.MUL,
        schema.BuiltinOperator.SUB,
    }
)
"""Operations that tflite-runtime 2.14 lets write into an input's memory."""
_LARGE = 4096
"""Bytes from which constants that differ by rounding alone are worth finding."""


def rework(data: bytes) -> bytes:
    """Rewrite a converted file, which has a signature ``infer``."""
    model = schema.ModelT.InitFromObj(schema.Model.GetRootAsModel(data, 0))
    for graph in model.subgraphs:
        _flatten_products(model, graph)
    _drop_names(model)
    _join_buffers(model)
    _join_subgraphs(model)
    _put_first(model, "infer")
    for signature in model.signatureDefs:
        protect_views(model, model.subgraphs[signature.subgraphIndex])
    _number_alike(model)
    return encode(model)


def kind_of(model: Any, operator: Any) -> int:
    """Return an operator's builtin code."""
    found = model.operatorCodes[operator.opcodeIndex]
    return int(max(found.builtinCode, found.deprecatedBuiltinCode))


def content_of(buffer: Any) -> bytes:
    """Return a buffer's bytes; none for an empty one."""
    return b"" if buffer.data is None else np.asarray(buffer.data, np.uint8).tobytes()


def needed_operators(operators: Sequence[Any], outputs: Iterable[int], effects: Iterable[Any] = ()) -> list[Any]:
    """Return, in order, the operators that compute some tensors, and the ``effects`` with those that they need."""
    wanted = set(outputs)
    kept = {id(each) for each in effects}
    found = []
    for operator in reversed(operators):
        if id(operator) in kept or not wanted.isdisjoint(operator.outputs):
            wanted.update(operator.inputs)
            found.append(operator)
    return found[::-1]


def _flatten_products(model: Any, graph: Any) -> None:
    """Multiply a stack of matrices by one matrix as a single large one.

    The converter removes the reshapes that do so. Both runtimes then multiply matrix by matrix, with a few rows each: 2
    to 4 times slower for an image's.
    """
    operators = []
    for operator in graph.operators:
        if kind_of(model, operator) != _PRODUCT or operator.builtinOptions.adjX:
            operators.append(operator)
            continue
        (left, right), (output,) = map(int, operator.inputs), map(int, operator.outputs)
        sizes = _sizes(graph.tensors[output])
        if len(sizes) <= 2 or len(graph.tensors[right].shape) != 2 or sizes.count(-1) > 1:
            operators.append(operator)
            continue
        rows, product = (_add_flat(graph, graph.tensors[tensor]) for tensor in (left, output))
        operator.inputs, operator.outputs = np.array([rows, right], np.int32), np.array([product], np.int32)
        before = _reshape(model, graph, left, rows, _sizes(graph.tensors[rows]))
        operators += [before, operator, _reshape(model, graph, product, output, sizes)]
    graph.operators = operators


def _sizes(tensor: Any) -> list[int]:
    """Return a tensor's shape, with -1 for dynamic dimensions."""
    return [int(size) for size in (tensor.shape if tensor.shapeSignature is None else tensor.shapeSignature)]


def _add_flat(graph: Any, tensor: Any) -> int:
    """Add the tensor that holds the same values as one matrix."""
    flat = copy(tensor)
    flat.shape = np.array([math.prod(tensor.shape[:-1]), tensor.shape[-1]], np.int32)
    if tensor.shapeSignature is not None:
        flat.shapeSignature = np.array([-1, tensor.shape[-1]], np.int32)
    graph.tensors.append(flat)
    return len(graph.tensors) - 1


def _reshape(model: Any, graph: Any, source: int, target: int, sizes: list[int]) -> Any:
    """Return the operator that gives a tensor another shape."""
    shape = schema.TensorT()
    content = schema.BufferT()
    content.data = np.array(sizes, "<i4").view(np.uint8)
    model.buffers.append(content)
    shape.type, shape.shape = schema.TensorType.INT32, np.array([len(sizes)], np.int32)
    shape.buffer = len(model.buffers) - 1
    graph.tensors.append(shape)
    operator = schema.OperatorT()
    operator.opcodeIndex = code_of(model, _RESHAPE)
    operator.inputs = np.array([source, len(graph.tensors) - 1], np.int32)
    operator.outputs = np.array([target], np.int32)
    operator.builtinOptionsType = schema.BuiltinOptions.ReshapeOptions
    operator.builtinOptions = schema.ReshapeOptionsT()
    operator.builtinOptions.newShape = np.array(sizes, np.int32)
    return operator


def code_of(model: Any, kind: int) -> int:
    """Return the index of a builtin in the file's list; it is added if no operator has used it."""
    for place, code in enumerate(model.operatorCodes):
        if max(code.builtinCode, code.deprecatedBuiltinCode) == kind:
            return place
    code = schema.OperatorCodeT()
    # Readers older than the wide field look into the narrow one.
    code.builtinCode, code.deprecatedBuiltinCode = kind, min(kind, 127)
    code.version = 1
    model.operatorCodes.append(code)
    return len(model.operatorCodes) - 1


def _drop_names(model: Any) -> None:
    """Drop names, and empty tables.

    Callers find tensors by signature. The names of `infer`'s inputs and outputs stay, for callers without signatures.
    """
    for graph in model.subgraphs:
        graph.name = None
        for tensor in graph.tensors:
            tensor.name = None
            if tensor.quantization is not None and tensor.quantization.scale is None:
                tensor.quantization = None
    for signature in model.signatureDefs:
        if signature.signatureKey.decode() == "infer":
            tensors = model.subgraphs[signature.subgraphIndex].tensors
            for end in (*signature.inputs, *signature.outputs):
                tensors[end.tensorIndex].name = end.name


def _join_buffers(model: Any) -> None:
    # Number 0 is the empty buffer by convention.
    buffers = [model.buffers[0]]
    numbers = {b"": 0}
    large: dict[int, list[tuple[Any, int]]] = {}

    def joined(number: int, numeric: bool = False) -> int:
        content = content_of(model.buffers[number])
        if content in numbers:
            return numbers[content]
        if numeric and len(content) >= _LARGE:
            # The converter folds a frozen layer into its neighbors once per signature, in another order each time.
            values = np.frombuffer(content, np.float32)
            others = large.setdefault(len(content), [])
            for other, place in others:
                if np.allclose(values, other, rtol=1e-6, atol=0):
                    numbers[content] = place
                    return place
            others.append((values, len(buffers)))
        numbers[content] = len(buffers)
        buffers.append(model.buffers[number])
        return numbers[content]

    for graph in model.subgraphs:
        for tensor in graph.tensors:
            tensor.buffer = joined(tensor.buffer, tensor.type == schema.TensorType.FLOAT32)
    for entry in model.metadata or []:
        entry.buffer = joined(entry.buffer)
    model.buffers = buffers


def _join_subgraphs(model: Any) -> None:
    """Deduplicate subgraphs. Nested loops become equal only once their callees are, so repeat until nothing changes."""
    while True:
        first: dict[Any, int] = {}
        places = {index: first.setdefault(plain(graph), index) for index, graph in enumerate(model.subgraphs)}
        kept = sorted(set(places.values()))
        if len(kept) == len(places):
            return
        _reorder(model, kept, places)


def _put_first(model: Any, name: str) -> None:
    """Move a signature's subgraph to the front, since callers without signatures run the first one."""
    (index,) = (each.subgraphIndex for each in model.signatureDefs if each.signatureKey.decode() == name)
    order = [index, *(other for other in range(len(model.subgraphs)) if other != index)]
    _reorder(model, order, {old: old for old in order})


def _reorder(model: Any, kept: list[int], places: dict[int, int]) -> None:
    """Lay out the subgraphs ``kept`` in that order, and redirect all references to their replacements."""
    new = {old: kept.index(place) for old, place in places.items()}
    for graph in model.subgraphs:
        for operator in graph.operators:
            for link in _LINKS:
                if hasattr(operator.builtinOptions, link):
                    setattr(operator.builtinOptions, link, new[getattr(operator.builtinOptions, link)])
    for signature in model.signatureDefs:
        signature.subgraphIndex = new[signature.subgraphIndex]
    model.subgraphs = [model.subgraphs[index] for index in kept]


def protect_views(model: Any, graph: Any) -> None:
    """Keep tflite-runtime 2.14 from overwriting a tensor that is still needed.

    A RESHAPE shares its input's memory. An elementwise operation that is the last to read a reshaped tensor writes its
    result there, and what the original and its other reshapes held is gone. What a subgraph returns is never
    overwritten, so it returns the original.
    """
    sources: dict[int, int] = {}
    views: dict[int, list[int]] = {}
    readers: dict[int, list[tuple[int, bool]]] = {}
    for place, operator in enumerate(graph.operators):
        kind = kind_of(model, operator)
        if kind == _RESHAPE:
            source = int(operator.inputs[0])
            view = int(operator.outputs[0])
            sources[view] = sources.get(source, source)
            views.setdefault(sources[view], []).append(view)
            continue
        for tensor in operator.inputs:
            readers.setdefault(int(tensor), []).append((place, kind in _IN_PLACE))
    for source, shared in views.items():
        endangered = any(
            within and place < later
            for view in shared
            for place, within in readers.get(view, [])
            for other in (source, *shared)
            if other != view
            for later, _ in readers.get(other, [])
        )
        if endangered:
            graph.outputs = [*map(int, graph.outputs), source]


def _number_alike(model: Any) -> None:
    """Give tensors that are computed in the same way the same number in every subgraph.

    The signatures that train differ in the optimizer alone. An operator is written once if its tensors have the same
    numbers in both: a deep network's file becomes a tenth smaller.
    """
    meanings: dict[Any, int] = {}
    numbers: dict[Any, int] = {}
    for graph in sorted(model.subgraphs, key=lambda graph: len(graph.tensors)):
        free = set(range(len(graph.tensors)))
        waiting = []
        new = {}
        for tensor, meaning in enumerate(_meanings(graph, meanings)):
            if numbers.get(meaning) in free:
                new[tensor] = numbers[meaning]
                free.remove(new[tensor])
            else:
                waiting.append((tensor, meaning))
        for (tensor, meaning), number in zip(waiting, sorted(free), strict=True):
            new[tensor] = numbers[meaning] = number
        _renumber(model, graph, new)


def _meanings(graph: Any, known: dict[Any, int]) -> list[Any]:
    """Return what each tensor of a subgraph holds: an input, a constant, or the result of an operator on others.

    Args:
        graph: a subgraph of a parsed file.
        known: a number for each that was met so far; new ones are added.

    Returns:
        One per tensor, which also counts how many equal ones came before it.
    """
    found = [known.setdefault(plain(tensor), len(known)) for tensor in graph.tensors]
    for operator in graph.operators:
        inputs = tuple(found[tensor] if tensor >= 0 else None for tensor in operator.inputs)
        for place, tensor in enumerate(operator.outputs):
            key = operator.opcodeIndex, plain(operator.builtinOptions), inputs, place
            found[tensor] = known.setdefault(key, len(known))
    times = Counter[int]()
    meanings = []
    for meaning in found:
        times[meaning] += 1
        meanings.append((meaning, times[meaning]))
    return meanings


def _renumber(model: Any, graph: Any, new: dict[int, int]) -> None:
    """Move each tensor of a subgraph to another place in its list."""

    def moved(tensors: Any) -> Any:
        return np.array([new.get(int(tensor), -1) for tensor in tensors], np.int32)

    graph.tensors = [graph.tensors[old] for old in sorted(new, key=new.__getitem__)]
    graph.inputs, graph.outputs = moved(graph.inputs), moved(graph.outputs)
    for operator in graph.operators:
        operator.inputs, operator.outputs = moved(operator.inputs), moved(operator.outputs)
    for signature in model.signatureDefs:
        if model.subgraphs[signature.subgraphIndex] is graph:
            for end in (*signature.inputs, *signature.outputs):
                end.tensorIndex = new[end.tensorIndex]
