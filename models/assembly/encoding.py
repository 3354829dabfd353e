"""Write a .tflite file with identical tables and vectors deduplicated.

A training graph has thousands of tensors and operators that are identical, or differ only in position. A flatbuffer
allows many references to one table, but the standard writer never shares them. Deep networks become a third smaller.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import flatbuffers
import numpy as np

_TFLITE_FILE_IDENTIFIER = b"TFL3"


def encode(model: Any) -> bytes:
    """Serialize a parsed file. This modifies ``model``, so it cannot be serialized again."""
    builder = _Builder(1 << 16)
    # Subgraphs may share the very same objects.
    objects: dict[int, Any] = {}
    for graph in model.subgraphs:
        parts = [tensor.quantization for tensor in graph.tensors] + [
            operator.builtinOptions for operator in graph.operators
        ]
        for part in (*graph.tensors, *graph.operators, *filter(None, parts)):
            objects[id(part)] = part
    _write_once(list(objects.values()))
    builder.Finish(model.Pack(builder), _TFLITE_FILE_IDENTIFIER)
    return bytes(builder.Output())


def as_hashable(value: Any) -> Any:
    """Return an object of a parsed file as nested tuples, so that equal objects give equal tuples."""
    if value is None or isinstance(value, int):
        return value
    if isinstance(value, np.ndarray):
        return value.tobytes()
    if isinstance(value, list):
        return tuple(as_hashable(item) for item in value)
    if hasattr(value, "__dict__"):
        return type(value), *((name, as_hashable(attribute)) for name, attribute in vars(value).items())
    return value


class _Builder(flatbuffers.Builder):  # type: ignore[misc]
    """Writes equal vectors of numbers, and equal strings, once."""

    def __init__(self, size: int) -> None:
        super().__init__(size)
        self._vectors: dict[tuple[str, bytes], int] = {}

    def CreateString(self, text: Any, *options: Any) -> int:  # noqa: N802
        key = "text", text if isinstance(text, bytes) else text.encode()
        if key not in self._vectors:
            self._vectors[key] = super().CreateString(text, *options)
        return self._vectors[key]

    def CreateNumpyVector(self, values: Any) -> int:  # noqa: N802
        key = values.dtype.str, values.tobytes()
        if key not in self._vectors:
            self._vectors[key] = super().CreateNumpyVector(values)
        return self._vectors[key]


def _write_once(objects: Sequence[Any]) -> None:
    """Patch each object so that it is written only if no equal object has been written."""
    tables: dict[Any, int] = {}
    # Compute all keys first, because an object with a patched `Pack` no longer equals an unpatched one.
    for table, key in [(table, as_hashable(table)) for table in objects]:
        table.Pack = _packer(table.Pack, key, tables)


def _packer(pack: Callable[[Any], int], key: Any, tables: dict[Any, int]) -> Callable[[Any], int]:
    def pack_once(builder: Any) -> int:
        if key not in tables:
            tables[key] = pack(builder)
        return tables[key]

    return pack_once
