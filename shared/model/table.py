"""The weight table: the location of each trainable tensor in a .tflite file.

The builder finds the offsets once. From then on a new global model is the same file with those bytes replaced, which
needs no TensorFlow. All versions of a model have the same length, and differ only in their weights.

A *flat* vector is every tensor's values in table order, each tensor in row-major order, float32.

>>> table = WeightTable(tensors=(TensorSlot(name="d/kernel", shape=(2, 3), dtype="float32", offset=16),))
>>> table.parameters, table.splits()
(6, (slice(0, 6, None),))
"""

from __future__ import annotations

import hashlib
import itertools
import math
import struct
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.errors import ConfigError, RejectReason, RemoteProtocolError
from fleetfed.shared.schema import Length, Range
from fleetfed.shared.wire import limits

_NON_WEIGHT_BLOCK_BYTES = 1 << 16
FLOAT32 = "float32"
INT32 = "int32"
_FLOAT32_BYTES = 4
_LAYOUT_HASH_PREFIX = b"fleetfed weight table v1\x00"


@dataclass(frozen=True, slots=True, kw_only=True)
class TensorSlot:
    """One trainable tensor in the file.

    Attributes:
        name: the layer's name and the tensor's role, as in ``conv2d/kernel``.
        shape: its dimensions; the layout in the file is row-major.
        dtype: always ``float32`` (little-endian).
        offset: the position of its first byte in the file; a multiple of 4.
    """

    name: Annotated[str, Length(1, 200)]
    shape: Annotated[tuple[Annotated[int, Range(1, limits.MAX_PARAMETERS)], ...], Length(1, 6)]
    dtype: Annotated[str, Length(1, 16)]
    offset: Annotated[int, Range(0, limits.MAX_BLOB_BYTES)]

    @property
    def size(self) -> int:
        """Number of values."""
        return math.prod(self.shape)

    @property
    def end(self) -> int:
        """Offset after its last byte."""
        return self.offset + _FLOAT32_BYTES * self.size


@dataclass(frozen=True, slots=True, kw_only=True)
class WeightTable:
    """Every trainable tensor of a model, in the order of the flat vector."""

    tensors: Annotated[tuple[TensorSlot, ...], Length(1, limits.MAX_TENSORS)]

    @property
    def parameters(self) -> int:
        """Number of values in the flat vector."""
        return sum(slot.size for slot in self.tensors)

    def splits(self) -> tuple[slice, ...]:
        """Return the slice of each tensor in the flat vector."""
        slices = []
        position = 0
        for slot in self.tensors:
            slices.append(slice(position, position + slot.size))
            position += slot.size
        return tuple(slices)

    def layer_sizes(self) -> tuple[int, ...]:
        """Return each tensor's size, or for a part of a kernel (``hidden/kernel[0:128]``) the whole kernel's size."""
        names = [slot.name.partition("[")[0] for slot in self.tensors]
        sizes = Counter[str]()
        for name, slot in zip(names, self.tensors, strict=True):
            sizes[name] += slot.size
        return tuple(sizes[name] for name in names)

    def layout_hash(self) -> bytes:
        """BLAKE2b-256 over names, shapes, dtypes and offsets: equal for files whose weights are interchangeable."""
        digest = hashlib.blake2b(_LAYOUT_HASH_PREFIX, digest_size=32)
        digest.update(struct.pack("<I", len(self.tensors)))
        for slot in self.tensors:
            for text in (slot.name, slot.dtype):
                raw = text.encode()
                digest.update(struct.pack("<H", len(raw)) + raw)
            digest.update(struct.pack(f"<B{len(slot.shape)}Q", len(slot.shape), *slot.shape))
            digest.update(struct.pack("<Q", slot.offset))
        return digest.digest()

    def graph_hash(self, data: bytes | bytearray | memoryview) -> bytes:
        """Return the SHA-256 of every byte of a model file that is not a weight: equal for all versions of a model."""
        digest = hashlib.sha256()
        for part in self._non_weight_blocks(data):
            digest.update(part)
        return digest.digest()

    def same_graph(
        self, first_file: bytes | bytearray | memoryview, second_file: bytes | bytearray | memoryview
    ) -> bool:
        """Return whether two files of equal length differ only in weights. Hashing would be slow with a frozen base."""
        pairs = zip(self._non_weight_blocks(first_file), self._non_weight_blocks(second_file), strict=True)
        return all(first.tobytes() == second.tobytes() for first, second in pairs)

    def _non_weight_blocks(self, data: bytes | bytearray | memoryview) -> Iterator[memoryview]:
        """Yield the bytes of a file that are not weights, in blocks."""
        view = memoryview(data)
        slots = sorted(self.tensors, key=lambda slot: slot.offset)
        starts = [0, *(slot.end for slot in slots)]
        ends = [*(slot.offset for slot in slots), len(view)]
        for start, end in zip(starts, ends, strict=True):
            yield from (
                view[position : min(position + _NON_WEIGHT_BLOCK_BYTES, end)]
                for position in range(start, end, _NON_WEIGHT_BLOCK_BYTES)
            )

    def validate(self, file_bytes: int) -> None:
        """Check the table against a file's length.

        Raises:
            RemoteProtocolError: `TOO_LARGE` if a size limit is exceeded. `MALFORMED` if a tensor is not float32, is not
                aligned, lies outside the file, overlaps another, or shares its name.
        """
        if not 1 <= len(self.tensors) <= limits.MAX_TENSORS:
            raise RemoteProtocolError(
                RejectReason.TOO_LARGE, f"the number of tensors ({len(self.tensors)}) is out of range"
            )
        if file_bytes > limits.MAX_BLOB_BYTES:
            raise RemoteProtocolError(RejectReason.TOO_LARGE, f"the model file is too large ({file_bytes} bytes)")
        if self.parameters > limits.MAX_PARAMETERS:
            raise RemoteProtocolError(RejectReason.TOO_LARGE, f"the model has too many weights ({self.parameters})")
        if len({slot.name for slot in self.tensors}) != len(self.tensors):
            raise _malformed("two tensors have the same name")
        for slot in self.tensors:
            if slot.dtype != FLOAT32:
                raise _malformed(f"{slot.name} has an unsupported dtype ({slot.dtype})")
            if not slot.shape or min(slot.shape) < 1:
                raise _malformed(f"{slot.name} has an invalid shape {slot.shape}")
            if slot.offset < 0 or slot.offset % _FLOAT32_BYTES:
                raise _malformed(f"the offset of {slot.name} ({slot.offset}) is negative or not aligned")
            if slot.end > file_bytes:
                raise _malformed(f"{slot.name} ends at byte {slot.end}, but the file has only {file_bytes} bytes")
        ordered = sorted(self.tensors, key=lambda slot: slot.offset)
        for before, after in itertools.pairwise(ordered):
            if before.end > after.offset:
                raise _malformed(f"{before.name} and {after.name} overlap")


def read_weights(data: bytes | bytearray | memoryview, table: WeightTable) -> NDArray[np.float32]:
    """Copy the weights out of a .tflite file.

    Args:
        data: the file.
        table: its weight table.

    Returns:
        Flat float32 vector of `WeightTable.parameters` values.

    Raises:
        RemoteProtocolError: the table does not fit the file (see `WeightTable.validate`).
    """
    table.validate(len(data))
    flat = np.empty(table.parameters, dtype=np.float32)
    for slot, part in zip(table.tensors, table.splits(), strict=True):
        flat[part] = np.frombuffer(data, dtype="<f4", count=slot.size, offset=slot.offset)
    return flat


def write_weights(data: bytearray | memoryview, table: WeightTable, flat: NDArray[np.float32]) -> None:
    """Put new weights into a .tflite file, in place.

    Args:
        data: the file, writable.
        table: its weight table.
        flat: float32 [`WeightTable.parameters`].

    Raises:
        ConfigError: ``flat`` has another shape or dtype.
        RemoteProtocolError: the table does not fit the file (see `WeightTable.validate`).
    """
    table.validate(len(data))
    check_flat(flat, table)
    for slot, part in zip(table.tensors, table.splits(), strict=True):
        np.frombuffer(data, dtype="<f4", count=slot.size, offset=slot.offset)[:] = flat[part]


def split_weights(flat: NDArray[np.float32], table: WeightTable) -> list[NDArray[np.float32]]:
    """Return the flat vector as tensors in table order, each in its shape; views where ``flat`` is contiguous.

    Raises:
        ConfigError: ``flat`` has another shape or dtype.
    """
    check_flat(flat, table)
    return [flat[part].reshape(slot.shape) for slot, part in zip(table.tensors, table.splits(), strict=True)]


def check_flat(flat: NDArray[np.float32], table: WeightTable) -> None:
    """Reject a flat vector that does not match the table.

    Raises:
        ConfigError: ``flat`` has another shape or dtype.
    """
    if flat.shape != (table.parameters,) or flat.dtype != np.float32:
        raise ConfigError(
            f"expected float32 weights of shape ({table.parameters},), got {flat.dtype} of shape {flat.shape}"
        )


def _malformed(detail: str) -> RemoteProtocolError:
    return RemoteProtocolError(RejectReason.MALFORMED, f"the weight table is invalid: {detail}")
