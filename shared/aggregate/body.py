"""Compact encoding of the integers and meta words in the body of an update or a partial sum.

::

    u64 LE  peak       largest magnitude among the values
    zstd frame of
        u64 LE x M     meta words
        packed values

The packing depends only on the peak:

- peak 0: nothing at all;
- peak up to 127: each value becomes the digit ``value + peak`` in base ``2 * peak + 1``. A byte holds ``m`` digits,
  lowest first, with ``m`` as large as possible (5 for peak 1, 3 for 2, 2 for 3 to 7, else 1). The last byte is padded
  with the digit 0. Grouping compresses better, because zstd's entropy coder spends a whole number of bits per byte;
- peak above 127: ``(value << 1) ^ (value >> 63)`` (zigzag), split into as many byte planes as needed, lowest first.
"""

from __future__ import annotations

import struct
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.aggregate.lanes import Values, Words
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.wire.compression import compress, decompress, max_compressed

_PEAK_STRUCT: Final = struct.Struct("<Q")
_MAX_SINGLE_BYTE_PEAK: Final = 127
_MAX_PEAK_MAGNITUDE: Final = (1 << 62) - 1

Bytes = NDArray[np.uint8]


def encode_body(values: Values, meta: Words | None = None, *, limit: int, level: int | None = None) -> bytes:
    """Return the integers and meta words as a body.

    Args:
        values: signed integers, shape (dimension,).
        meta: uint64, shape (M,); nothing by default.
        limit: largest magnitude that the receiver accepts. It is ``levels(bits)`` times the number of contributors.
        level: as in `compression.compress`.

    Raises:
        ValueError: a value lies outside ``±limit``.
    """
    peak = _peak(values)
    if peak > limit:
        raise ValueError(f"a value of magnitude {peak} exceeds the body's limit of {limit}")
    header = b"" if meta is None else meta.astype("<u8").tobytes()
    return _PEAK_STRUCT.pack(peak) + compress(header + pack_symbols(values, peak).tobytes(), level=level)


def decode_body(
    body: bytes | bytearray | memoryview, *, dimension: int, limit: int, meta_words: int = 0
) -> tuple[Values, Words]:
    """Return the integers and meta words of a body.

    Every size is derived from the arguments and the peak before anything is allocated.

    Args:
        body: what `encode_body` returned, from a peer.
        dimension: number of values, from the plan.
        limit: largest magnitude that the plan allows.
        meta_words: number of meta words, from the plan.

    Returns:
        The values, shape (dimension,), in the narrowest of int8, int16, int32 and int64; the meta words, uint64.

    Raises:
        RemoteProtocolError: TRUNCATED, TOO_LARGE, DECOMPRESSION, MALFORMED (trailing bytes, padding that is not zero)
            or OUT_OF_RANGE (a value outside ``±limit``).
    """
    if len(body) < _PEAK_STRUCT.size:
        raise RemoteProtocolError(RejectReason.TRUNCATED, f"the body is too short ({len(body)} bytes)")
    (peak,) = _PEAK_STRUCT.unpack_from(body)
    if peak > min(limit, _MAX_PEAK_MAGNITUDE):
        raise RemoteProtocolError(
            RejectReason.OUT_OF_RANGE, f"the declared maximum magnitude ({peak}) exceeds the limit of {limit}"
        )
    size = 8 * meta_words + packed_size(dimension, peak)
    content = decompress(memoryview(body)[_PEAK_STRUCT.size :], size=size)
    meta = np.frombuffer(content, dtype="<u8", count=meta_words).astype(np.uint64)
    packed = np.frombuffer(content, dtype=np.uint8, offset=8 * meta_words)
    return unpack_symbols(packed, peak, dimension), meta


def max_body(dimension: int, limit: int, meta_words: int = 0) -> int:
    """Return an upper bound on the size of a valid body, against which a receiver checks the announced size."""
    return _PEAK_STRUCT.size + max_compressed(8 * meta_words + packed_size(dimension, limit))


def packed_size(dimension: int, peak: int) -> int:
    """Return the bytes of ``dimension`` values of magnitude up to ``peak`` before compression."""
    if peak == 0:
        return 0
    if peak <= _MAX_SINGLE_BYTE_PEAK:
        return -(-dimension // _values_per_byte(peak))
    return dimension * _plane_count(peak)


def pack_symbols(values: Values, peak: int) -> Bytes:
    """Return the values packed into bytes as the module describes; none may exceed ``peak`` in magnitude."""
    if peak == 0:
        return np.empty(0, dtype=np.uint8)
    if peak > _MAX_SINGLE_BYTE_PEAK:
        int_type: Any = _narrowest_int_type(peak)
        signed: Values = values.astype(int_type)
        zigzag: Values = (signed << int_type(1)) ^ (signed >> int_type(8 * np.dtype(int_type).itemsize - 1))
        planes = zigzag.astype(signed.dtype.newbyteorder("<")).view(np.uint8).reshape(-1, signed.itemsize)
        return np.ascontiguousarray(planes[:, : _plane_count(peak)].T).reshape(-1)
    # A cast to uint8 is modulo 256, and so is the addition: together they give value + peak exactly.
    digits = values.astype(np.uint8)
    digits += np.uint8(peak)
    m = _values_per_byte(peak)
    if m == 1:
        return digits
    base = np.uint8(2 * peak + 1)
    packed = np.zeros(-(-values.size // m), dtype=np.uint8)
    for i in reversed(range(m)):
        packed *= base
        part = digits[i::m]
        packed[: part.size] += part
    return packed


def unpack_symbols(packed: Bytes, peak: int, dimension: int) -> Values:
    """Return ``dimension`` values from bytes of length ``packed_size(dimension, peak)``.

    Raises:
        RemoteProtocolError: OUT_OF_RANGE for a byte that is not a symbol, MALFORMED for padding that is not zero.
    """
    if packed.size != packed_size(dimension, peak):
        raise RemoteProtocolError(
            RejectReason.WRONG_SHAPE, f"the packed body has the wrong size ({packed.size} bytes) for {dimension} values"
        )
    if peak == 0:
        return np.zeros(dimension, dtype=np.int8)
    if peak > _MAX_SINGLE_BYTE_PEAK:
        int_type: Any = _narrowest_int_type(peak)
        planes = np.zeros((dimension, np.dtype(int_type).itemsize), dtype=np.uint8)
        planes[:, : _plane_count(peak)] = packed.reshape(_plane_count(peak), dimension).T
        zigzag: Values = planes.view(np.dtype(int_type).newbyteorder("<")).reshape(-1).astype(int_type)
        sign = -(zigzag & int_type(1))
        # Zigzag values are unsigned, but `>>` extends the sign of this dtype, so clear the top bit afterward.
        zigzag >>= int_type(1)
        zigzag &= int_type(np.iinfo(int_type).max)
        zigzag ^= sign
        if _peak(zigzag) > peak:
            raise RemoteProtocolError(
                RejectReason.OUT_OF_RANGE, f"a value exceeds the declared maximum magnitude ({peak})"
            )
        return zigzag
    m = _values_per_byte(peak)
    base = 2 * peak + 1
    if int(packed.max(initial=0)) >= base**m:
        detail = f"a byte is not a valid group of {m} symbols in base {base}"
        raise RemoteProtocolError(RejectReason.OUT_OF_RANGE, detail)
    padding = packed.size * m - dimension
    if padding and int(packed[-1]) >= base ** (m - padding):
        raise RemoteProtocolError(RejectReason.MALFORMED, "the body's padding is not zero")
    if m == 1:
        # The subtraction wraps modulo 256, like the addition in `pack_symbols`.
        return (packed - np.uint8(peak)).view(np.int8)
    table = np.empty((256, m), dtype=np.int8)
    code = np.arange(256)
    for i in range(m):
        table[:, i] = (code // base**i % base) - peak
    # `take` copies whole rows, which is 15 times faster than indexing value by value.
    return table.take(packed, axis=0).reshape(-1)[:dimension]


def _values_per_byte(peak: int) -> int:
    base = 2 * peak + 1
    m = 1
    while base ** (m + 1) <= 256:
        m += 1
    return m


def _narrowest_int_type(peak: int) -> type[np.int16 | np.int32 | np.int64]:
    """Return the narrowest type that holds ``±peak``. The zigzag encoding of these values fits in it too."""
    return np.int16 if peak < 1 << 15 else np.int32 if peak < 1 << 31 else np.int64


def _plane_count(peak: int) -> int:
    return -(-(2 * peak).bit_length() // 8)


def _peak(values: NDArray[np.signedinteger[Any]]) -> int:
    return max(-int(values.min(initial=0)), int(values.max(initial=0)))
