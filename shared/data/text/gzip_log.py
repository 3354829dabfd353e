"""Read gzip-compressed text, and continue after truncated or corrupt members.

A logger appends a new member whenever it opens the file. A power cut leaves the previous member without its end, and
the standard reader then fails. Here a null byte replaces each lost line, so that the line counts as unusable.
"""

from __future__ import annotations

import gzip
import io
import os
import re
import zlib
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import IO, Any, Final, cast

from fleetfed.shared.system import progress

GZIP_MAGIC: Final = b"\x1f\x8b"
_MEMBER_HEADER_PATTERN: Final = re.compile(rb"\x1f\x8b\x08[\0-\x1f].{4}[\0\2\4][\0-\x13\xff]", re.DOTALL)
"""Matches a header as in RFC 1952. Its first three bytes alone would occur by chance once in 16 MB."""
_BLOCK_BYTES: Final = 1 << 12
"""A compressed block of this size expands to at most 4 MiB."""
_FORMAT_BYTES: Final = 16
_HEADER_BYTES: Final = 10
_CHECKSUM_BYTES: Final = 4


def open_decompressed(path: Path) -> IO[bytes]:
    """Open a file for reading, and decompress it if it is gzipped."""
    with path.open("rb") as file:
        is_compressed = file.read(2) == GZIP_MAGIC
    if is_compressed:
        return cast("IO[bytes]", gzip.open(path))
    return path.open("rb")


def head_of(path: Path) -> bytes:
    """Return the first bytes of a file's content, which identify its format."""
    with suppress(EOFError, zlib.error, gzip.BadGzipFile), open_decompressed(path) as file:
        return file.read(_FORMAT_BYTES)
    with path.open("rb") as file:
        return GzipLog(file).read(_FORMAT_BYTES) or b""


class GzipLog(io.RawIOBase):
    """The text of an open gzip file. Reading raises `zlib.error` if the file's only member is corrupt."""

    def __init__(self, file: IO[bytes]) -> None:
        self._parts = filter(None, _text(file))
        self._part = io.BytesIO()

    def readable(self) -> bool:
        """Return True."""
        return True

    def readinto(self, buffer: Any) -> int:
        """Fill the start of a buffer; return the number of bytes, which is 0 at the end."""
        if count := self._part.readinto(buffer):
            return count
        self._part = io.BytesIO(next(self._parts, b""))
        return self._part.readinto(buffer)


def _text(file: IO[bytes]) -> Iterator[bytes]:
    start = 0
    size = file.seek(0, os.SEEK_END)
    while start < size:
        # Verify a member before yielding its text: one wrong bit can turn the rest into plausible but wrong numbers.
        if end := _intact_end(file, start, size):
            yield from _inflate(file, start, end)
            start = _next_member(file, end, size)
        else:
            end = _next_member(file, start + 1, size)
            yield from _salvage(file, start, end, size)
            start = end


def _salvage(file: IO[bytes], start: int, end: int, size: int) -> Iterator[bytes]:
    """Yield the text of a truncated member. For a corrupt member, yield a null byte for each line known to be lost."""
    data_end = _end_before_zeros(file, start, end)
    line_count = 0
    try:
        # Use small steps to count as many lines as possible: zlib returns no output from the step that fails.
        step = _CHECKSUM_BYTES if data_end - start < _BLOCK_BYTES else _BLOCK_BYTES
        for part in _inflate(file, start, data_end, step):
            line_count += part.count(b"\n")
    except EOFError:
        with suppress(EOFError):
            yield from _inflate(file, start, data_end)
        yield b"\0\n" if end < size else b"\0"
    except zlib.error:
        if end - start == size:
            raise
        for _ in range(max(line_count, 1)):
            yield b"\0\n"


def _inflate(file: IO[bytes], start: int, end: int, step: int = _BLOCK_BYTES) -> Iterator[bytes]:
    """Yield a member's text, and seek to its end. Raise `EOFError` if it is truncated, or `zlib.error`."""
    inflater = zlib.decompressobj(16 + zlib.MAX_WBITS)
    file.seek(start)
    while not inflater.eof:
        block = file.read(min(step, end - file.tell()))
        if not block:
            raise EOFError
        progress.advance()
        yield inflater.decompress(block)
    file.seek(-len(inflater.unused_data), os.SEEK_CUR)


def _intact_end(file: IO[bytes], start: int, size: int) -> int:
    """Return where a member ends, or 0 if it is truncated or corrupt."""
    try:
        for _ in _inflate(file, start, size):
            pass
    except (EOFError, zlib.error):
        return 0
    return file.tell()


def _next_member(file: IO[bytes], start: int, size: int) -> int:
    """Return the position of the first header from ``start`` on, or else ``size``."""
    for position in range(start, size, _BLOCK_BYTES):
        file.seek(position)
        if match := _MEMBER_HEADER_PATTERN.search(file.read(_BLOCK_BYTES + _HEADER_BYTES)):
            return position + match.start()
    return size


def _end_before_zeros(file: IO[bytes], start: int, end: int) -> int:
    """Return ``end``, excluding the zeros that a power cut leaves in place of the last writes."""
    for position in reversed(range(start, end, _BLOCK_BYTES)):
        file.seek(position)
        data = file.read(min(_BLOCK_BYTES, end - position)).rstrip(b"\0")
        if data:
            return position + len(data)
    return start
