"""Split objects of any size into content-addressed chunks for retained topics.

The publisher sends the chunks first and the manifest that names them last; `fleetfed.shared.mqtt.download` fetches
them.
"""

from __future__ import annotations

from dataclasses import dataclass

from fleetfed.shared.errors import LocalProtocolError, RejectReason, RemoteProtocolError
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.compression import compress, decompress, store
from fleetfed.shared.wire.envelope import digest
from fleetfed.shared.wire.messages import BlobRef

_CHUNK_HASH_BYTES = 16


def part_count(ref: BlobRef) -> int:
    """Return the number of chunks in the object."""
    return len(ref.parts) // _CHUNK_HASH_BYTES


def part_size(ref: BlobRef, index: int) -> int:
    """Return the size of chunk ``index`` in bytes."""
    return min(ref.chunk, ref.size - index * ref.chunk)


def is_chunk(ref: BlobRef, index: int, data: bytes) -> bool:
    """Return whether ``data`` is chunk ``index`` of the object."""
    return digest(data)[:_CHUNK_HASH_BYTES] == ref.parts[index * _CHUNK_HASH_BYTES : (index + 1) * _CHUNK_HASH_BYTES]


def check_ref(ref: BlobRef) -> BlobRef:
    """Return ``ref`` if its number of chunk hashes matches its size.

    Raises:
        RemoteProtocolError: `MALFORMED`.
    """
    if len(ref.parts) % _CHUNK_HASH_BYTES or part_count(ref) != -(-ref.size // ref.chunk):
        raise RemoteProtocolError(
            RejectReason.MALFORMED, f"the number of chunk hashes is wrong for a {ref.size}-byte object"
        )
    return ref


@dataclass(frozen=True, slots=True)
class Publishable:
    """An object ready to publish: its reference, and its data as it is sent."""

    ref: BlobRef
    data: bytes

    def chunk(self, index: int) -> bytes:
        """Return chunk ``index``."""
        return self.data[index * self.ref.chunk : (index + 1) * self.ref.chunk]


def make_publishable(raw: bytes, *, level: int = 9, chunk: int = limits.CHUNK_DATA_BYTES) -> Publishable:
    """Compress ``raw`` and split it into chunks.

    Raises:
        LocalProtocolError: ``raw`` is empty or larger than `limits.MAX_BLOB_BYTES`.
    """
    if not 0 < len(raw) <= limits.MAX_BLOB_BYTES:
        raise LocalProtocolError(f"the object size must be between 1 and {limits.MAX_BLOB_BYTES} bytes, not {len(raw)}")
    return wrap(compress(raw, level=level), raw_size=len(raw), chunk=chunk)


def publishable_card(raw: bytes, *, chunk: int = limits.CHUNK_DATA_BYTES) -> Publishable:
    """Chunk a model card without compressing it: policies name its digest, which must not depend on zstd's version."""
    return wrap(store(raw), raw_size=len(raw), chunk=chunk)


def wrap(data: bytes, *, raw_size: int, chunk: int = limits.CHUNK_DATA_BYTES) -> Publishable:
    """Split an already compressed object into chunks."""
    parts = b"".join(digest(data[start : start + chunk])[:_CHUNK_HASH_BYTES] for start in range(0, len(data), chunk))
    ref = BlobRef(digest=digest(data), size=len(data), raw_size=raw_size, chunk=chunk, parts=parts)
    return Publishable(ref, data)


def unwrap(ref: BlobRef, data: bytes | memoryview) -> bytes:
    """Check a whole object and decompress it.

    Raises:
        RemoteProtocolError: `BODY_MISMATCH` or `DECOMPRESSION`.
    """
    if len(data) != ref.size or digest(data) != ref.digest:
        raise RemoteProtocolError(RejectReason.BODY_MISMATCH, "the object does not match its hash")
    return decompress(data, size=ref.raw_size)
