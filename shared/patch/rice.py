"""The Rice code of a patch's integers (Rice 1979; partitions with their own shift, as in FLAC).

A Rice code needs no table, so it is near the entropy even for a tensor of a few values. It takes at least one bit per
value, and zstd then shortens the runs of zeros. Each partition of up to 65,536 values has this layout::

    u8     shift k
    bits   k planes with the low bits of the zigzag-encoded values, lowest first
    bits   for each value, as many zeros as its remaining high part, and then a one

Bits fill each byte from the lowest. The last byte is padded with zeros.

>>> encode(np.array([0, -1, 1, 0], np.int16)).hex()
'0065'
"""

from __future__ import annotations

from typing import Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.errors import RejectReason, RemoteProtocolError

_VALUES_PER_PARTITION: Final = 1 << 16
"""This bounds the scratch memory on a device."""
_VALUE_BITS: Final = 16
_MAX_UNARY_BITS_PER_VALUE: Final = 3
"""If the unary part were longer, the next larger shift would give a shorter code."""


def max_size(count: int) -> int:
    """Return the maximum number of bytes that ``count`` values can take."""
    return (_VALUE_BITS + 1) * count // 8 + 2 * -(-count // _VALUES_PER_PARTITION)


def encode(values: NDArray[np.int16]) -> bytes:
    """Return the code of integers of shape (count,)."""
    parts = []
    for start in range(0, values.size, _VALUES_PER_PARTITION):
        wide = values[start : start + _VALUES_PER_PARTITION].astype(np.int32)
        zigzag = (wide << 1) ^ (wide >> 31)
        shift = 0
        while (zigzag >> shift).sum() - (zigzag >> shift + 1).sum() > zigzag.size:
            shift += 1
        ends = np.cumsum((zigzag >> shift) + 1)
        unary = np.zeros(ends[-1], np.uint8)
        unary[ends - 1] = 1
        planes = [(zigzag >> plane & 1).astype(np.uint8) for plane in range(shift)]
        parts += [bytes([shift]), np.packbits(np.concatenate([*planes, unary]), bitorder="little").tobytes()]
    return b"".join(parts)


def decode(data: memoryview, count: int) -> tuple[NDArray[np.int16], memoryview]:
    """Return the first ``count`` integers in ``data``, and the bytes after their code.

    Raises:
        RemoteProtocolError: `TRUNCATED`, or `OUT_OF_RANGE` for a value that is not an int16.
    """
    values = np.empty(count, np.int16)
    for start in range(0, count, _VALUES_PER_PARTITION):
        size = min(_VALUES_PER_PARTITION, count - start)
        shift = min(data[0], _VALUE_BITS) if data else 0
        code = np.frombuffer(data[1 : 2 + (shift + _MAX_UNARY_BITS_PER_VALUE) * size // 8], np.uint8)
        bits = np.unpackbits(code, bitorder="little").view(np.bool_)
        ends = np.flatnonzero(bits[shift * size :])[:size]
        if ends.size < size:
            raise RemoteProtocolError(RejectReason.TRUNCATED, f"the code has {ends.size} of {size} values")
        # Narrow types make this several times faster.
        high = ends.astype(np.int32)
        high[1:] -= high[:-1] + 1
        if shift == _VALUE_BITS or int(high.max()) << shift >> _VALUE_BITS:
            raise RemoteProtocolError(
                RejectReason.OUT_OF_RANGE, f"the code has a value of more than {_VALUE_BITS} bits"
            )
        zigzag = high.astype(np.uint16) << shift
        for plane in range(shift):
            zigzag |= bits[plane * size :][:size].astype(np.uint16) << plane
        values[start : start + size] = ((zigzag >> 1) ^ -(zigzag & 1)).view(np.int16)
        data = data[2 + (shift * size + int(ends[-1])) // 8 :]
    return values, data
