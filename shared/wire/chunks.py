"""Split large signed messages (updates, proposals, partial sums) into chunks that every broker accepts.

A chunk is ``frame (28 bytes) ‖ data``. The frame has the message's id, the chunk's index and the message's size. Chunks
carry no checksum, because the hash in the signed header covers the body. `Assembler` therefore verifies the header,
which is always entirely in chunk 0, before it reserves memory for the body.

A sender without a receipt does not repeat a long message. It sends an `inquiry`, which arrives behind all its chunks,
and then only the chunks that the receiver reports as missing.

>>> frames = split(b"m" * 16, bytes(300_000))
>>> [len(frame) for frame in frames]
[122908, 122908, 54268]
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from fleetfed.shared.errors import LocalProtocolError, RejectReason, RemoteProtocolError
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.envelope import MAX_HEADER_BYTES, MessageId, SignedHeader, parse_header

_MAGIC: Final = b"FFC1"
_INQUIRY_MAGIC: Final = b"FFQ1"
_FRAME_STRUCT: Final = struct.Struct("<4s16sHHI")
FRAME_BYTES: Final = _FRAME_STRUCT.size
_INDEX_FIELD_SLICE: Final = slice(20, 22)
_MIN_LARGE_CHUNK_BYTES: Final = 16 * limits.KIB

assert limits.CHUNK_DATA_BYTES >= MAX_HEADER_BYTES


@dataclass(frozen=True, slots=True)
class Chunk:
    """One chunk of a message of ``size`` bytes in ``count`` chunks."""

    message_id: MessageId
    index: int
    count: int
    size: int
    data: memoryview


def split(message_id: bytes, message: bytes, *, chunk: int = limits.CHUNK_DATA_BYTES) -> list[bytes]:
    """Cut a message into frames of at most ``chunk`` bytes of data each.

    Raises:
        LocalProtocolError: the message needs more than `limits.MAX_CHUNKS_PER_TRANSFER` chunks.
    """
    count = max(1, -(-len(message) // chunk))
    if count > limits.MAX_CHUNKS_PER_TRANSFER:
        raise LocalProtocolError(
            f"a {len(message)}-byte message needs {count} chunks, but the limit is {limits.MAX_CHUNKS_PER_TRANSFER}"
        )
    view = memoryview(message)
    return [
        _FRAME_STRUCT.pack(_MAGIC, message_id, index, count, len(message)) + view[index * chunk : (index + 1) * chunk]
        for index in range(count)
    ]


def inquiry(message: bytes) -> bytes:
    """Return the frame that asks for the status of a message. It holds the message's header alone."""
    return _INQUIRY_MAGIC + message[: parse_header(message).size]


def parse_inquiry(frame: bytes) -> SignedHeader | None:
    """Return the header in an inquiry; None if the frame is not an inquiry.

    Raises:
        RemoteProtocolError: `TRUNCATED` or `MALFORMED`.
    """
    return parse_header(frame[len(_INQUIRY_MAGIC) :]) if frame.startswith(_INQUIRY_MAGIC) else None


def parse_chunk(frame: bytes) -> Chunk:
    """Parse one frame.

    Raises:
        RemoteProtocolError: `TRUNCATED`, `MALFORMED` or `TOO_LARGE`.
    """
    if len(frame) < FRAME_BYTES:
        raise RemoteProtocolError(RejectReason.TRUNCATED, f"the chunk is too short ({len(frame)} bytes)")
    magic, message_id, index, count, size = _FRAME_STRUCT.unpack_from(frame)
    if magic != _MAGIC or not 0 <= index < count:
        raise RemoteProtocolError(RejectReason.MALFORMED, "the chunk has an invalid magic number or index")
    if count > limits.MAX_CHUNKS_PER_TRANSFER:
        raise RemoteProtocolError(RejectReason.TOO_LARGE, f"the message has too many chunks ({count})")
    data = memoryview(frame)[FRAME_BYTES:]
    last = index == count - 1
    if count == 1:
        fits = len(data) == size
    else:
        # All chunks but the last have one length, so that any chunk tells where it belongs.
        stride = len(data) if not last else (size - len(data)) // (count - 1)
        fits = 0 < stride <= limits.CHUNK_DATA_BYTES and (count - 1) * stride < size <= count * stride
        fits = fits and (not last or size - len(data) == (count - 1) * stride)
    if not fits:
        detail = f"chunk {index} of {count} has the wrong size ({len(data)} bytes) for a {size}-byte message"
        raise RemoteProtocolError(RejectReason.MALFORMED, detail)
    return Chunk(MessageId(message_id), index, count, size, data)


def continues_message(payload: bytes) -> bool:
    """Return whether ``payload`` looks like a large chunk other than the first one of its message.

    Rate limits exempt such chunks: the message's size bounds their number, and its header was already checked.
    """
    return len(payload) >= _MIN_LARGE_CHUNK_BYTES and payload[:4] == _MAGIC and payload[_INDEX_FIELD_SLICE] != b"\0\0"


class Assembler:
    """Reassembles one sender's chunks, one message at a time.

    Only another admitted message replaces the one in progress. Chunks may repeat; a chunk of a message whose
    chunk 0 was not admitted is ignored, because the sender asks what is missing until it has its receipt.

    Args:
        admit: called with the parsed header as soon as chunk 0 is here; raises `RemoteProtocolError` to reject the
            message before anything is reserved for it.
    """

    __slots__ = ("_admit", "_buffer", "_count", "_header", "_message_id", "_missing", "_stride")

    def __init__(self, admit: Callable[[SignedHeader], None]) -> None:
        self._admit = admit
        self.clear()

    def clear(self) -> None:
        """Forget the message in progress and free its memory."""
        self._message_id: MessageId | None = None
        self._header: SignedHeader | None = None
        self._buffer = bytearray()
        self._missing: set[int] = set()
        self._count = 0
        self._stride = 0

    @property
    def reserved(self) -> int:
        """Bytes held for the message in progress."""
        return len(self._buffer)

    def contiguous_bytes(self, header: SignedHeader) -> int:
        """Return how many bytes of the message with this header are here, from its start and without a gap."""
        return min(self._missing) * self._stride if self._header is not None and self._header.hash == header.hash else 0

    def feed(self, frame: bytes) -> tuple[SignedHeader, memoryview] | None:
        """Add one chunk; return ``(header, body)`` when it completes its message.

        The body is not yet checked against the header's hash (`envelope.open_body` does). After it has returned a
        message, the assembler is empty.

        Raises:
            RemoteProtocolError: the chunk or its header is rejected. The message in progress stays.
        """
        chunk = parse_chunk(frame)
        # The chunk size is not signed, so a first chunk of the wrong size must not block the sender's next attempt.
        in_progress = self._message_id, self._count, self._stride
        starts_message = chunk.index == 0 and (chunk.message_id, chunk.count, len(chunk.data)) != in_progress
        if starts_message and chunk.count == 1:
            # The message is complete, so no memory needs to be reserved.
            header = self._admit_header(chunk)
            return header, chunk.data[header.size :]
        if starts_message:
            self._begin(chunk)
        if chunk.message_id != self._message_id or self._header is None:
            return None
        return self._store_chunk(chunk)

    def _admit_header(self, chunk: Chunk) -> SignedHeader:
        """Admit the header in chunk 0 and return it. Only then is the message in progress dropped."""
        header = parse_header(chunk.data)
        if header.fields.message_id != chunk.message_id:
            raise RemoteProtocolError(RejectReason.MALFORMED, "the chunk and the header belong to different messages")
        if chunk.size < header.message_size:
            detail = f"the message has only {chunk.size} of its {header.message_size} bytes"
            raise RemoteProtocolError(RejectReason.TRUNCATED, detail)
        if chunk.size > header.message_size:
            detail = f"the message has {chunk.size - header.message_size} more bytes than its header declares"
            raise RemoteProtocolError(RejectReason.MALFORMED, detail)
        self._admit(header)
        self.clear()
        return header

    def _begin(self, chunk: Chunk) -> None:
        header = self._admit_header(chunk)
        self._message_id = chunk.message_id
        self._header = header
        self._count = chunk.count
        self._stride = len(chunk.data)
        self._missing = set(range(chunk.count))
        self._buffer = bytearray(chunk.size)

    def _store_chunk(self, chunk: Chunk) -> tuple[SignedHeader, memoryview] | None:
        start = chunk.index * self._stride
        expected = min(self._stride, len(self._buffer) - start)
        if chunk.count != self._count or chunk.size != len(self._buffer) or len(chunk.data) != expected:
            raise RemoteProtocolError(
                RejectReason.MALFORMED, f"chunk {chunk.index} is inconsistent with the message's size or chunk count"
            )
        if chunk.index not in self._missing:
            # A single chunk cannot be verified, so a duplicate must not overwrite the stored chunk.
            return None
        self._buffer[start : start + expected] = chunk.data
        self._missing.discard(chunk.index)
        if self._missing:
            return None
        header = self._header
        buffer = self._buffer
        assert header is not None
        self.clear()
        return header, memoryview(buffer)[header.size :]
