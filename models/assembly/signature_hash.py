"""Hash what one signature of a .tflite computes, regardless of the rest of the file."""

from __future__ import annotations

import hashlib
from typing import Any

from ai_edge_litert import schema_py_generated as schema

from fleetfed.models.assembly.encoding import plain
from fleetfed.models.assembly.flatfile import content_of, kind_of


def signature_hash(data: bytes, name: str) -> bytes:
    """Return the SHA-256 of the operators and constants of a signature that reads no variables."""
    model = schema.ModelT.InitFromObj(schema.Model.GetRootAsModel(data, 0))
    (signature,) = (each for each in model.signatureDefs if each.signatureKey.decode() == name)
    return _subgraph_hash(model, signature.subgraphIndex, {end.tensorIndex: end.name for end in signature.inputs})


def _subgraph_hash(model: Any, index: int, names: dict[int, bytes]) -> bytes:
    """Hash each tensor by how it is computed, because its number depends on the other signatures."""
    graph = model.subgraphs[index]
    found = []
    for each in graph.tensors:
        form = plain([each.shape, each.quantization])
        found.append(_hash(each.type, form, content=content_of(model.buffers[each.buffer])))
    for place, tensor in enumerate(graph.inputs):
        found[tensor] = _hash(found[tensor], names.get(tensor, place))
    for operator in graph.operators:
        if not len(operator.outputs):
            continue
        options = _options_of(model, operator)
        inputs = [found[tensor] if tensor >= 0 else None for tensor in operator.inputs]
        for place, tensor in enumerate(operator.outputs):
            found[tensor] = _hash(found[tensor], kind_of(model, operator), options, inputs, place)
    return _hash(*(found[tensor] for tensor in graph.outputs))


def _options_of(model: Any, operator: Any) -> list[Any]:
    """Return an operator's options, with the hash of each subgraph in place of its number."""
    options = []
    for key, value in getattr(operator.builtinOptions, "__dict__", {}).items():
        if key.endswith("SubgraphIndex"):
            options.append(_subgraph_hash(model, value, {}))
        else:
            options.append(plain(value))
    return options


def _hash(*values: object, content: bytes = b"") -> bytes:
    return hashlib.sha256(repr(values).encode() + content).digest()
