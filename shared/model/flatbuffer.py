"""Read the tables of an untrusted FlatBuffer, and check every offset.

The ``flatbuffers`` package checks no offsets, and tflite-runtime does not install it. A field's number is its position
in the schema's table, where a union takes two positions. See https://flatbuffers.dev/internals/.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from fleetfed.shared.model.arrays import Array


def view(data: bytes | bytearray | memoryview, offset: int, dtype: str, count: int) -> Array:
    """Return ``count`` values at an offset, without a copy. Raise `ValueError` if they are not within ``data``."""
    _check_range(data, offset, offset + count * np.dtype(dtype).itemsize)
    return np.frombuffer(data, dtype, count, offset)


def _check_range(data: bytes | bytearray | memoryview, start: int, end: int) -> None:
    if not 0 <= start <= end <= len(data):
        raise ValueError(f"it refers to bytes {start:,} to {end:,}, but has only {len(data):,}")


def address_of(values: Array) -> int:
    """Return an array's memory address. For a view of a file, this gives its position in the file."""
    return int(values.__array_interface__["data"][0])


@dataclass(frozen=True, slots=True)
class Table:
    """The table at a position in a buffer. Every method raises `ValueError` if the buffer is corrupt."""

    data: bytes | bytearray | memoryview
    position: int

    @classmethod
    def root(cls, data: bytes | bytearray | memoryview, identifier: bytes) -> Table:
        """Return the root table of a buffer with this file identifier."""
        if data[4:8] != identifier:
            raise ValueError(f"it does not have the file identifier {identifier.decode()}")
        return cls(data, int.from_bytes(data[:4], "little"))

    def integer(self, field: int, dtype: str) -> int:
        """Return an integer, or 0 if it is absent."""
        position = self._find(field)
        return self._read(position, dtype) if position else 0

    def vector(self, field: int, dtype: str) -> Array:
        """Return a view of a vector of numbers or of a string's bytes. An absent one is empty."""
        if not self._find(field):
            return np.empty(0, dtype)
        start = self._follow(self._find(field))
        return view(self.data, start + 4, dtype, self._read(start, "<u4"))

    def table(self, field: int) -> Table | None:
        """Return a table, or None if it is absent."""
        position = self._find(field)
        return Table(self.data, self._follow(position)) if position else None

    def count(self, field: int) -> int:
        """Return the length of a vector of tables."""
        return len(self.vector(field, "<u4"))

    def entry(self, field: int, index: int) -> Table:
        """Return one table of a vector."""
        if not 0 <= index < self.count(field):
            raise ValueError(f"it refers to entry {index:,} in a list of {self.count(field):,}")
        first = self._follow(self._find(field)) + 4
        return Table(self.data, self._follow(first + 4 * index))

    def entries(self, field: int) -> list[Table]:
        """Return all tables of a vector."""
        return [Table(self.data, position) for position in self.positions(field).tolist()]

    def positions(self, field: int) -> Array:
        """Return the position of each table of a vector."""
        offsets = self.vector(field, "<u4").astype(np.int64)
        return offsets + self.references(field).get(field, 0) + 4 + 4 * np.arange(len(offsets))

    def references(self, *fields: int) -> dict[int, int]:
        """Return the position of the vector or table in each of these fields, unless it is absent."""
        return {field: self._follow(position) for field in fields if (position := self._find(field))}

    def _find(self, field: int) -> int:
        """Return the position of a field, or 0 if it is absent."""
        vtable = self.position - self._read(self.position, "<i4")
        slot = 4 + 2 * field
        if slot >= self._read(vtable, "<u2"):
            return 0
        offset = self._read(vtable + slot, "<u2")
        return self.position + offset if offset else 0

    def _follow(self, position: int) -> int:
        return position + self._read(position, "<u4")

    def _read(self, position: int, dtype: str) -> int:
        """Read an integer whose dtype ends in its kind and size. An array for each would take five times as long."""
        end = position + int(dtype[-1])
        _check_range(self.data, position, end)
        return int.from_bytes(self.data[position:end], "little", signed=dtype[-2] == "i")
