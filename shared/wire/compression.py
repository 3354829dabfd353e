"""zstd with a known output size, so that no frame can make a peer allocate more than the plan implies.

The data must be exactly one frame, with the content size in its header and no dictionary id. The frame's blocks are
walked before the decoder runs. So a truncated frame is distinguished from a corrupt one, and trailing bytes are
rejected.
"""

from __future__ import annotations

from typing import Final

import zstandard

from fleetfed.shared.errors import RejectReason, RemoteProtocolError

_MAGIC: Final = b"\x28\xb5\x2f\xfd"  # RFC 8878, 3.1.1
_BLOCK_HEADER_BYTES: Final = 3
_RLE_BLOCK_TYPE: Final = 1
_CHECKSUM_BYTES: Final = 4
_CONTENT_BYTES_PER_ALLOWED_BLOCK: Final = 1024
_EXTRA_ALLOWED_BLOCKS_PER_FRAME: Final = 64
_MIN_ZSTD_WINDOW_LIMIT_BYTES: Final = 1 << 20


def compress(data: bytes | bytearray | memoryview, *, level: int | None = None) -> bytes:
    """Return ``data`` as one zstd frame that states its content size and carries no checksum.

    A checksum would be redundant: every message is hashed and signed.

    Args:
        data: the content.
        level: the zstd level. None tunes the match finder for quantized deltas, which are noise with runs in it, and
            needs the least time and memory. On symbols of 1.5 bits, the result is 1 to 3 % above the entropy. Level 9
            is 16 to 20 % above, because short chance matches cost more than the symbols that they replace.
    """
    if level is not None:
        return zstandard.ZstdCompressor(level=level, write_content_size=True, write_checksum=False).compress(data)
    parameters = zstandard.ZstdCompressionParameters(
        strategy=zstandard.STRATEGY_DFAST,
        window_log=18,
        hash_log=6,
        chain_log=6,
        min_match=7,
        write_content_size=True,
        write_checksum=False,
    )
    return zstandard.ZstdCompressor(compression_params=parameters).compress(data)


def max_compressed(size: int) -> int:
    """Return the maximum compressed size of ``size`` bytes. Check a message against it before reading further."""
    return size + (size >> 8) + 64


def store(raw: bytes) -> bytes:
    """Return a zstd frame of raw blocks (RFC 8878, section 3.1.1): equal data always give equal bytes."""
    # The descriptor specifies one segment, and a content size of four bytes.
    frame = [zstandard.FRAME_HEADER, b"\xa0", len(raw).to_bytes(4, "little")]
    max_block_bytes = zstandard.BLOCKSIZE_MAX
    for offset in range(0, len(raw), max_block_bytes):
        block = raw[offset : offset + max_block_bytes]
        frame += [(len(block) << 3 | (offset + max_block_bytes >= len(raw))).to_bytes(3, "little"), block]
    return b"".join(frame)


def decompress(
    frame: bytes | bytearray | memoryview, *, size: int, dictionary: zstandard.ZstdCompressionDict | None = None
) -> bytes:
    """Return the ``size`` bytes that the frame holds. Memory use is O(size), whatever the frame claims.

    Args:
        frame: exactly one zstd frame.
        size: the content size that the caller derives from what is already trusted.
        dictionary: raw content that the frame refers to.

    Raises:
        RemoteProtocolError: TOO_LARGE (the frame is longer than such content can need), TRUNCATED (it ends early),
            DECOMPRESSION (not zstd, another content size, a dictionary, too many blocks, corrupt), MALFORMED (bytes
            after the frame).
    """
    if len(frame) > max_compressed(size):
        detail = f"a {len(frame)}-byte frame is too large for {size} bytes of content"
        raise RemoteProtocolError(RejectReason.TOO_LARGE, detail)
    raw = memoryview(frame)
    if len(raw) < 6:
        raise RemoteProtocolError(RejectReason.TRUNCATED, f"the zstd frame is too short ({len(raw)} bytes)")
    if bytes(raw[:4]) != _MAGIC:
        raise RemoteProtocolError(RejectReason.DECOMPRESSION, "the data is not a zstd frame")
    try:
        header = zstandard.frame_header_size(raw)
        if len(raw) < header:
            raise RemoteProtocolError(RejectReason.TRUNCATED, "the frame header is truncated")
        parameters = zstandard.get_frame_parameters(raw)
    except zstandard.ZstdError as error:
        raise RemoteProtocolError(RejectReason.DECOMPRESSION, f"the frame header is invalid: {error}") from error
    if parameters.content_size != size:
        detail = f"the frame declares {parameters.content_size} bytes, expected {size}"
        raise RemoteProtocolError(RejectReason.DECOMPRESSION, detail)
    if parameters.dict_id:
        raise RemoteProtocolError(RejectReason.DECOMPRESSION, "zstd dictionaries are not supported")
    _check_blocks(
        raw, header, parameters.has_checksum, _EXTRA_ALLOWED_BLOCKS_PER_FRAME + size // _CONTENT_BYTES_PER_ALLOWED_BLOCK
    )
    if size == 0:
        return b""
    try:
        content = zstandard.ZstdDecompressor(
            dictionary, max_window_size=max(size, _MIN_ZSTD_WINDOW_LIMIT_BYTES)
        ).decompress(raw, max_output_size=size)
    except zstandard.ZstdError as error:
        raise RemoteProtocolError(RejectReason.DECOMPRESSION, str(error)) from error
    if len(content) != size:
        detail = f"the frame decompressed to {len(content)} bytes, expected {size}"
        raise RemoteProtocolError(RejectReason.DECOMPRESSION, detail)
    return content


def decompress_within(
    frame: bytes | memoryview, *, limit: int, dictionary: zstandard.ZstdCompressionDict | None = None
) -> bytes:
    """Return the content of a frame whose exact size is not known in advance, and is at most ``limit`` bytes.

    Raises:
        RemoteProtocolError: as `decompress`; TOO_LARGE if the frame declares more than ``limit`` bytes, or no size.
    """
    try:
        size = zstandard.frame_content_size(frame)
    except zstandard.ZstdError as error:
        raise RemoteProtocolError(RejectReason.DECOMPRESSION, f"the frame header is invalid: {error}") from error
    if not 0 <= size <= limit:
        raise RemoteProtocolError(RejectReason.TOO_LARGE, f"the frame declares {size} bytes, but the limit is {limit}")
    return decompress(frame, size=size, dictionary=dictionary)


def _check_blocks(raw: memoryview, offset: int, checksum: bool, max_blocks: int) -> None:
    """Follow the block headers (RFC 8878, 3.1.1.2) to the frame's end and compare it with the end of the bytes."""
    for _ in range(max_blocks):
        if offset + _BLOCK_HEADER_BYTES > len(raw):
            raise RemoteProtocolError(RejectReason.TRUNCATED, "the frame ends before its last block")
        header = int.from_bytes(raw[offset : offset + _BLOCK_HEADER_BYTES], "little")
        last = header & 1
        kind = header >> 1 & 3
        length = header >> 3
        offset += _BLOCK_HEADER_BYTES + (1 if kind == _RLE_BLOCK_TYPE else length)
        if last:
            break
    else:
        raise RemoteProtocolError(RejectReason.DECOMPRESSION, f"the frame has more than {max_blocks} blocks")
    offset += _CHECKSUM_BYTES if checksum else 0
    if offset > len(raw):
        detail = f"the frame needs {offset} bytes, but only {len(raw)} are present"
        raise RemoteProtocolError(RejectReason.TRUNCATED, detail)
    if offset < len(raw):
        raise RemoteProtocolError(RejectReason.MALFORMED, f"the frame has trailing bytes ({len(raw) - offset})")
