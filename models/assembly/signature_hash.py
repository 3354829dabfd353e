"""Hash what one signature of a .tflite computes, regardless of the rest of the file."""

from __future__ import annotations

import hashlib
from typing import Any

from ai_edge_litert import schema_py_generated as schema

from fleetfed.models.assembly.encoding import as_hashable
from fleetfed.models.assembly.flatfile import content_of, kind_of


def signature_hash(data: bytes, name: str) -> bytes:
    """Return the SHA-256 of the operators and constants of a signature. A variable counts by its name."""
    model = schema.ModelT.InitFromObj(schema.Model.GetRootAsModel(data, 0))
    (signature,) = (candidate for candidate in model.signatureDefs if candidate.signatureKey.decode() == name)
    return _subgraph_hash(model, signature.subgraphIndex, {end.tensorIndex: end.name for end in signature.inputs})


def _subgraph_hash(model: Any, index: int, names: dict[int, bytes]) -> bytes:
    """Hash each tensor by how it is computed, because its index depends on the other signatures."""
    graph = model.subgraphs[index]
    hashes = []
    for entry in graph.tensors:
        form = as_hashable([entry.shape, entry.quantization])
        hashes.append(_hash(entry.type, form, content=content_of(model.buffers[entry.buffer])))
    for position, tensor in enumerate(graph.inputs):
        hashes[tensor] = _hash(hashes[tensor], names.get(tensor, position))
    for operator in graph.operators:
        if not len(operator.outputs):
            continue
        options = _options_of(model, operator)
        inputs = [hashes[tensor] if tensor >= 0 else None for tensor in operator.inputs]
        for position, tensor in enumerate(operator.outputs):
            hashes[tensor] = _hash(hashes[tensor], kind_of(model, operator), options, inputs, position)
    return _hash(*(hashes[tensor] for tensor in graph.outputs))


def _options_of(model: Any, operator: Any) -> list[Any]:
    """Return an operator's options, with the hash of each subgraph in place of its index."""
    options = []
    for key, value in getattr(operator.builtinOptions, "__dict__", {}).items():
        if key.endswith("SubgraphIndex"):
            options.append(_subgraph_hash(model, value, {}))
        else:
            options.append(as_hashable(value))
    return options


def _hash(*values: object, content: bytes = b"") -> bytes:
    return hashlib.sha256(repr(values).encode() + content).digest()
