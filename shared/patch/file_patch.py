"""The file patch: a byte-exact diff between two files of equal length, stored as differences of 32-bit words.

It is for versions that no round made: a file that an operator publishes, and a rollback. Their weights are not on a
shared grid, so nothing may be rounded. Two float32 values that are close have bit patterns whose difference as integers
is small: its upper bytes are mostly zero, and those compress. What did not change costs nothing, wherever it is in the
file, so this needs no weight table.

Layout, all little-endian::

    4s   magic "FFP2"
    32s  base              SHA-256 of the file to start from
    32s  target            SHA-256 of the file that results
    zstd frame of the file's length
        u8 x 4 x N         differences modulo 2**32, zigzag, as four planes of bytes, lowest first
        u8 x 0..3          the file's trailing bytes that do not fill a word, unchanged
"""

from __future__ import annotations

import hashlib
import struct
from typing import Final

import numpy as np

from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.wire.compression import compress, decompress

MAGIC: Final = b"FFP2"
_HEADER_STRUCT: Final = struct.Struct("<4s32s32s")
_UINT32_BYTES: Final = 4
_UINT32_VALUES_PER_BLOCK: Final = 1 << 16
"""Patching in blocks lets a small device hold no more than two copies of the file."""


def make_file_patch(base: bytes, target: bytes) -> bytes:
    """Return the patch that turns ``base`` into ``target``.

    Raises:
        ValueError: the files differ in length.
    """
    if len(base) != len(target):
        raise ValueError(
            f"a patch needs files of the same size, but the base is {len(base)} bytes and the target is {len(target)} "
            "bytes"
        )
    words = len(base) // _UINT32_BYTES
    differences = np.frombuffer(target, dtype="<i4", count=words) - np.frombuffer(base, dtype="<i4", count=words)
    zigzag = ((differences << 1) ^ (differences >> 31)).astype("<i4")
    planes = zigzag.view(np.uint8).reshape(words, _UINT32_BYTES).T
    header = _HEADER_STRUCT.pack(MAGIC, hashlib.sha256(base).digest(), hashlib.sha256(target).digest())
    return header + compress(planes.tobytes() + target[_UINT32_BYTES * words :])


def apply_file_patch(base: bytes | bytearray | memoryview, patch: bytes | bytearray | memoryview) -> bytearray:
    """Return the patched file. Only ``base`` determines how much memory is allocated, never the patch.

    Args:
        base: the file that the device holds; not changed.
        patch: what `make_file_patch` made.

    Raises:
        RemoteProtocolError: UNKNOWN_VERSION or TRUNCATED (not a file patch); WRONG_MODEL (it starts from another file);
            DECOMPRESSION, TRUNCATED, TOO_LARGE or MALFORMED (the content); BODY_MISMATCH (the result is not the
            promised file).
    """
    if len(patch) < _HEADER_STRUCT.size:
        raise RemoteProtocolError(RejectReason.TRUNCATED, f"the patch is too short ({len(patch)} bytes)")
    magic, base_sha256, target_sha256 = _HEADER_STRUCT.unpack_from(patch)
    if magic != MAGIC:
        raise RemoteProtocolError(RejectReason.UNKNOWN_VERSION, f"the patch has an invalid magic number ({magic!r})")
    if hashlib.sha256(base).digest() != base_sha256:
        raise RemoteProtocolError(RejectReason.WRONG_MODEL, "the patch was made for a different base file")
    content = decompress(memoryview(patch)[_HEADER_STRUCT.size :], size=len(base))
    new = bytearray(base)
    words = len(base) // _UINT32_BYTES
    planes = np.frombuffer(content, dtype=np.uint8, count=_UINT32_BYTES * words).reshape(_UINT32_BYTES, words)
    values = np.frombuffer(new, dtype="<u4", count=words)
    for start in range(0, words, _UINT32_VALUES_PER_BLOCK):
        zigzag = np.ascontiguousarray(planes[:, start : start + _UINT32_VALUES_PER_BLOCK].T).view("<u4")[:, 0]
        values[start : start + _UINT32_VALUES_PER_BLOCK] += (zigzag >> 1) ^ -(zigzag & 1)
    new[_UINT32_BYTES * words :] = content[_UINT32_BYTES * words :]
    if hashlib.sha256(new).digest() != target_sha256:
        raise RemoteProtocolError(RejectReason.BODY_MISMATCH, "the patched file does not have the expected hash")
    return new


def target_of(patch: bytes | bytearray | memoryview) -> bytes:
    """Return the SHA-256 of the file that `apply_file_patch` has returned for this patch."""
    return bytes(_HEADER_STRUCT.unpack_from(patch)[-1])
