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

from fleetfed.models.assembly.encoding import as_hashable, encode
from fleetfed.shared.model.runtime.interpreter import PROTECTED_OUTPUT_PREFIX

_SUBGRAPH_INDEX_FIELDS = (
    "initSubgraphIndex",
    "condSubgraphIndex",
    "bodySubgraphIndex",
    "thenSubgraphIndex",
    "elseSubgraphIndex",
)
_BATCH_MATMUL = schema.BuiltinOperator.BATCH_MATMUL
_RESHAPE = schema.BuiltinOperator.RESHAPE
_IN_PLACE_OPERATORS = frozenset(
    {
        schema.BuiltinOperator.ADD,
        schema.BuiltinOperator.DIV,
        schema.BuiltinOperator.MUL,
        schema.BuiltinOperator.SUB,
    }
)
"""In tflite-runtime 2.14, these operations may write their result into an input's memory."""
_MIN_BYTES_TO_MERGE_SIMILAR_TENSORS = 4096
"""Constants of at least this size are also merged if they differ only by rounding."""


def postprocess(data: bytes) -> bytes:
    """Rewrite a converted file, which has a signature ``infer``."""
    model = schema.ModelT.InitFromObj(schema.Model.GetRootAsModel(data, 0))
    for graph in model.subgraphs:
        _flatten_products(model, graph)
    _drop_names(model)
    _deduplicate_buffers(model)
    _deduplicate_subgraphs(model)
    _put_first(model, "infer")
    for signature in model.signatureDefs:
        protect_views(model, model.subgraphs[signature.subgraphIndex])
    _align_tensor_indices(model)
    return encode(model)


def kind_of(model: Any, operator: Any) -> int:
    """Return an operator's builtin code."""
    code = model.operatorCodes[operator.opcodeIndex]
    return int(max(code.builtinCode, code.deprecatedBuiltinCode))


def content_of(buffer: Any) -> bytes:
    """Return a buffer's bytes, which are empty if it has no data."""
    return b"" if buffer.data is None else np.asarray(buffer.data, np.uint8).tobytes()


def needed_operators(operators: Sequence[Any], outputs: Iterable[int], effects: Iterable[Any] = ()) -> list[Any]:
    """Return, in order, the ``effects`` and all operators that they or the ``outputs`` depend on."""
    needed_tensors = set(outputs)
    effect_ids = {id(effect) for effect in effects}
    needed = []
    for operator in reversed(operators):
        if id(operator) in effect_ids or not needed_tensors.isdisjoint(operator.outputs):
            needed_tensors.update(operator.inputs)
            needed.append(operator)
    return needed[::-1]


def _flatten_products(model: Any, graph: Any) -> None:
    """Rewrite each product of a stack of matrices and one matrix as a single large matrix product.

    The converter removes the reshapes that do this. Both runtimes then multiply one small matrix at a time, which is 2
    to 4 times slower for an image.
    """
    operators = []
    for operator in graph.operators:
        if kind_of(model, operator) != _BATCH_MATMUL or operator.builtinOptions.adjX:
            operators.append(operator)
            continue
        (left, right), (output,) = map(int, operator.inputs), map(int, operator.outputs)
        sizes = _sizes(graph.tensors[output])
        if len(sizes) <= 2 or len(graph.tensors[right].shape) != 2 or sizes.count(-1) > 1:
            operators.append(operator)
            continue
        rows, product = (_add_flat(graph, graph.tensors[tensor]) for tensor in (left, output))
        operator.inputs, operator.outputs = np.array([rows, right], np.int32), np.array([product], np.int32)
        flatten = _reshape(model, graph, left, rows, _sizes(graph.tensors[rows]))
        operators += [flatten, operator, _reshape(model, graph, product, output, sizes)]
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
    """Return the index of a builtin in the file's operator codes, and add it if it is missing."""
    for index, code in enumerate(model.operatorCodes):
        if max(code.builtinCode, code.deprecatedBuiltinCode) == kind:
            return index
    code = schema.OperatorCodeT()
    # Readers that predate `builtinCode` use the narrower `deprecatedBuiltinCode`.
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


def _deduplicate_buffers(model: Any) -> None:
    # Buffer 0 is the empty buffer by convention.
    buffers = [model.buffers[0]]
    index_by_content = {b"": 0}
    large_constants: dict[int, list[tuple[Any, int]]] = {}

    def deduplicate(number: int, numeric: bool = False) -> int:
        content = content_of(model.buffers[number])
        if content in index_by_content:
            return index_by_content[content]
        if numeric and len(content) >= _MIN_BYTES_TO_MERGE_SIMILAR_TENSORS:
            # The converter folds a frozen layer into its neighbors once per signature, in a different order each time,
            # so the copies differ by rounding.
            values = np.frombuffer(content, np.float32)
            others = large_constants.setdefault(len(content), [])
            for other, other_number in others:
                if np.allclose(values, other, rtol=1e-6, atol=0):
                    index_by_content[content] = other_number
                    return other_number
            others.append((values, len(buffers)))
        index_by_content[content] = len(buffers)
        buffers.append(model.buffers[number])
        return index_by_content[content]

    for graph in model.subgraphs:
        for tensor in graph.tensors:
            tensor.buffer = deduplicate(tensor.buffer, tensor.type == schema.TensorType.FLOAT32)
    for entry in model.metadata or []:
        entry.buffer = deduplicate(entry.buffer)
    model.buffers = buffers


def _deduplicate_subgraphs(model: Any) -> None:
    """Deduplicate subgraphs. Nested loops become equal only once their callees are, so repeat until nothing changes."""
    while True:
        first_index: dict[Any, int] = {}
        replacements = {}
        for index, graph in enumerate(model.subgraphs):
            if _has_variable_shapes(graph):
                # A signature resizes its loops' bodies only when its own batch size changes. It would fail on a body
                # that another signature has resized since.
                replacements[index] = index
            else:
                replacements[index] = first_index.setdefault(as_hashable(graph), index)
        unique_indices = sorted(set(replacements.values()))
        if len(unique_indices) == len(replacements):
            return
        _reorder(model, unique_indices, replacements)


def _has_variable_shapes(graph: Any) -> bool:
    return any(tensor.shapeSignature is not None and -1 in tensor.shapeSignature for tensor in graph.tensors)


def _put_first(model: Any, name: str) -> None:
    """Move a signature's subgraph to the front, since callers without signatures run the first one."""
    (index,) = (signature.subgraphIndex for signature in model.signatureDefs if signature.signatureKey.decode() == name)
    order = [index, *(other for other in range(len(model.subgraphs)) if other != index)]
    _reorder(model, order, {old: old for old in order})


def _reorder(model: Any, order: list[int], replacements: dict[int, int]) -> None:
    """Keep only the subgraphs in ``order``, in that order, and redirect all references to their replacements."""
    new_index = {old: order.index(replacement) for old, replacement in replacements.items()}
    for graph in model.subgraphs:
        for operator in graph.operators:
            for link in _SUBGRAPH_INDEX_FIELDS:
                if hasattr(operator.builtinOptions, link):
                    setattr(operator.builtinOptions, link, new_index[getattr(operator.builtinOptions, link)])
    for signature in model.signatureDefs:
        signature.subgraphIndex = new_index[signature.subgraphIndex]
    model.subgraphs = [model.subgraphs[index] for index in order]


def protect_views(model: Any, graph: Any) -> None:
    """Keep tflite-runtime 2.14 from overwriting a tensor that is still needed.

    A RESHAPE shares its input's memory. If an elementwise operation is the last reader of a reshaped tensor, it writes
    its result there, which destroys the original and its other reshapes. The runtime never overwrites a subgraph's
    outputs, so this function adds the original to them, and to those of the subgraph's signature.

    Applications run the first subgraph, and take each of its outputs for a result. There, the operation gets a copy.
    """
    reads = _unsafe_reads(model, graph)
    if model.subgraphs and graph is model.subgraphs[0]:
        # Later positions come first, because each copy moves the operators after it.
        for position in sorted({position for position, _, _ in reads}, reverse=True):
            _read_copies(model, graph, position, sorted({view for at, view, _ in reads if at == position}))
        return
    for _, _, source in reads:
        if source not in graph.outputs:
            _add_output(model, graph, source)


def _unsafe_reads(model: Any, graph: Any) -> list[tuple[int, int, int]]:
    """Return the position of each operator that may overwrite a view too early, with the view and its original."""
    sources: dict[int, int] = {}
    views: dict[int, list[int]] = {}
    readers: dict[int, list[tuple[int, bool]]] = {}
    for position, operator in enumerate(graph.operators):
        kind = kind_of(model, operator)
        if kind == _RESHAPE:
            source = int(operator.inputs[0])
            view = int(operator.outputs[0])
            sources[view] = sources.get(source, source)
            views.setdefault(sources[view], []).append(view)
            continue
        for tensor in operator.inputs:
            readers.setdefault(int(tensor), []).append((position, kind in _IN_PLACE_OPERATORS))
    reads = []
    for source, aliases in views.items():
        for view in aliases:
            others = [other for other in (source, *aliases) if other != view]
            last_read = max((position for other in others for position, _ in readers.get(other, [])), default=-1)
            for position, is_in_place in readers.get(view, []):
                if is_in_place and position < last_read:
                    reads.append((position, view, source))
    return reads


def _read_copies(model: Any, graph: Any, position: int, views: Sequence[int]) -> None:
    """Make an operator read copies of some tensors. It is replaced, because other subgraphs may share it."""
    reader = copy(graph.operators[position])
    copying = []
    for view in views:
        duplicate = copy(graph.tensors[view])
        duplicate.name = None
        graph.tensors.append(duplicate)
        number = len(graph.tensors) - 1
        # TFLite has no operator that only copies.
        operator = schema.OperatorT()
        operator.opcodeIndex = code_of(model, schema.BuiltinOperator.MAXIMUM)
        operator.inputs = np.array([view, view], np.int32)
        operator.outputs = np.array([number], np.int32)
        copying.append(operator)
        reader.inputs = np.array([number if tensor == view else tensor for tensor in reader.inputs], np.int32)
    graph.operators[position : position + 1] = [*copying, reader]


def _add_output(model: Any, graph: Any, tensor: int) -> None:
    """Make a tensor an output. LiteRT's `CompiledModel` rejects a file in which a signature omits one."""
    graph.outputs = [*map(int, graph.outputs), tensor]
    for signature in model.signatureDefs or []:
        if model.subgraphs[signature.subgraphIndex] is graph:
            end = schema.TensorMapT()
            end.name = f"{PROTECTED_OUTPUT_PREFIX}{tensor}".encode()
            end.tensorIndex = tensor
            signature.outputs = [*signature.outputs, end]


def _align_tensor_indices(model: Any) -> None:
    """Give tensors that are computed in the same way the same index in every subgraph.

    The training signatures differ only in the optimizer. An operator is written only once if its tensors have the same
    indices in every signature. This makes a deep network's file a tenth smaller.
    """
    expression_ids: dict[Any, int] = {}
    index_by_key: dict[Any, int] = {}
    for graph in sorted(model.subgraphs, key=lambda graph: len(graph.tensors)):
        free = set(range(len(graph.tensors)))
        unassigned = []
        new_indices = {}
        for tensor, key in enumerate(_value_numbers(graph, expression_ids)):
            if index_by_key.get(key) in free:
                new_indices[tensor] = index_by_key[key]
                free.remove(new_indices[tensor])
            else:
                unassigned.append((tensor, key))
        for (tensor, key), number in zip(unassigned, sorted(free), strict=True):
            new_indices[tensor] = index_by_key[key] = number
        _renumber(model, graph, new_indices)


def _value_numbers(graph: Any, expression_ids: dict[Any, int]) -> list[Any]:
    """Return a key for how each tensor of a subgraph is computed: as an input, a constant, or by an operator.

    Args:
        graph: a subgraph of a parsed file.
        expression_ids: the id of each expression seen so far. New ones are added.

    Returns:
        For each tensor, its expression's id and its position among the tensors with that id.
    """
    tensor_ids = [expression_ids.setdefault(as_hashable(tensor), len(expression_ids)) for tensor in graph.tensors]
    for operator in graph.operators:
        inputs = tuple(tensor_ids[tensor] if tensor >= 0 else None for tensor in operator.inputs)
        for position, tensor in enumerate(operator.outputs):
            key = operator.opcodeIndex, as_hashable(operator.builtinOptions), inputs, position
            tensor_ids[tensor] = expression_ids.setdefault(key, len(expression_ids))
    occurrences = Counter[int]()
    keys = []
    for expression_id in tensor_ids:
        occurrences[expression_id] += 1
        keys.append((expression_id, occurrences[expression_id]))
    return keys


def _renumber(model: Any, graph: Any, new_numbers: dict[int, int]) -> None:
    """Move each tensor of a subgraph to its new index."""

    def renumbered(tensors: Any) -> Any:
        return np.array([new_numbers.get(int(tensor), -1) for tensor in tensors], np.int32)

    graph.tensors = [graph.tensors[old] for old in sorted(new_numbers, key=new_numbers.__getitem__)]
    graph.inputs, graph.outputs = renumbered(graph.inputs), renumbered(graph.outputs)
    for operator in graph.operators:
        operator.inputs, operator.outputs = renumbered(operator.inputs), renumbered(operator.outputs)
    for signature in model.signatureDefs:
        if model.subgraphs[signature.subgraphIndex] is graph:
            for end in (*signature.inputs, *signature.outputs):
                end.tensorIndex = new_numbers[end.tensorIndex]
