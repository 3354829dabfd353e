"""Give a FlatBuffer a new root, whose tables may refer to the old ones.

Offsets in a FlatBuffer point forward. So new objects go in front of the buffer, which itself stays unchanged. A
position is counted from the old buffer's start, and is negative for a new object.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping, Sequence
from typing import Final

import numpy as np

from fleetfed.shared.model.arrays import Array

_DATA_ALIGNMENT: Final = 16


class Prefix:
    """The new objects. Each method adds one, and returns its position."""

    def __init__(self) -> None:
        self._parts: list[bytes | memoryview] = []
        self._position = 0

    def data(self, values: Array) -> int:
        """Add a vector of bytes. The values are not copied before `finish`."""
        self._add(bytes((self._position - values.nbytes) % _DATA_ALIGNMENT))
        self._add(np.ascontiguousarray(values).reshape(-1).view(np.uint8).data)
        return self._add(struct.pack("<I", values.nbytes))

    def tables(self, positions: Sequence[int] | Array) -> int:
        """Add a vector of tables."""
        places = self._position - 4 * np.arange(len(positions), 0, -1)
        return self._add(np.concatenate([[len(positions)], positions - places]).astype("<u4").tobytes())

    def table(self, references: Mapping[int, int], numbers: Mapping[int, int] | None = None) -> int:
        """Add a table. Both mappings are by field: the positions of objects, and unsigned 32-bit numbers."""
        fields = [*references, *(numbers or {})]
        first = self._position - 4 * len(fields)
        values = [position - first - 4 * index for index, position in enumerate(references.values())]
        values += (numbers or {}).values()
        # An even number of slots keeps the alignment.
        slots = [4 + 4 * fields.index(field) if field in fields else 0 for field in range((max(fields) | 1) + 1)]
        vtable = struct.pack(f"<{2 + len(slots)}H", 4 + 2 * len(slots), 4 + 4 * len(fields), *slots)
        position = self._add(struct.pack(f"<i{len(values)}I", len(vtable), *values))
        self._add(vtable)
        return position

    def finish(self, root: int, old: bytes | memoryview) -> bytes:
        """Return the whole buffer, with the old one's file identifier."""
        self._add(bytes((self._position - 8) % _DATA_ALIGNMENT))
        header = struct.pack("<I4s", root - self._position + 8, bytes(old[4:8]))
        return b"".join([header, *reversed(self._parts), old])

    def _add(self, part: bytes | memoryview) -> int:
        self._parts.append(part)
        self._position -= len(part)
        return self._position
