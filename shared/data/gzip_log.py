"""Read gzip-compressed text past its torn and corrupt members.

A logger appends a new member whenever it opens the file. A power cut leaves the previous member without its end, and
the standard reader then fails. Here a null byte stands for each lost line, so that the line counts as unusable.
"""

from __future__ import annotations

import io
import os
import re
import zlib
from collections.abc import Iterator
from contextlib import suppress
from typing import IO, Any, Final

from fleetfed.shared.system import progress

_START: Final = re.compile(rb"\x1f\x8b\x08[\0-\x1f].{4}[\0\2\4][\0-\x13\xff]", re.DOTALL)
"""A member's header (RFC 1952). Its first three bytes alone would occur by chance in every 16 MB."""
_BLOCK: Final = 1 << 12
"""Compressed bytes in one step. They expand to 4 MiB at most."""
_HEADER: Final = 10
_CHECKSUM: Final = 4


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
        # The checksum is at a member's end, and one wrong bit can turn all text after it into other plausible numbers.
        if end := _intact_end(file, start, size):
            yield from _inflate(file, start, end)
            start = _next_member(file, end, size)
        else:
            end = _next_member(file, start + 1, size)
            yield from _salvage(file, start, end, size)
            start = end


def _salvage(file: IO[bytes], start: int, end: int, size: int) -> Iterator[bytes]:
    """Yield the text of a torn member, or a null byte for each line that a corrupt one is known to have."""
    written = _without_zeros(file, start, end)
    lines = 0
    try:
        # Small steps, because zlib returns nothing of the step that fails.
        step = _CHECKSUM if written - start < _BLOCK else _BLOCK
        for part in _inflate(file, start, written, step):
            lines += part.count(b"\n")
    except EOFError:
        with suppress(EOFError):
            yield from _inflate(file, start, written)
        yield b"\0\n" if end < size else b"\0"
    except zlib.error:
        if end - start == size:
            raise
        for _ in range(max(lines, 1)):
            yield b"\0\n"


def _inflate(file: IO[bytes], start: int, end: int, step: int = _BLOCK) -> Iterator[bytes]:
    """Yield a member's text, and seek to its end; raise `EOFError` if it is torn, or `zlib.error`."""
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
    """Return where a member ends; 0 unless its checksum is right."""
    try:
        for _ in _inflate(file, start, size):
            pass
    except (EOFError, zlib.error):
        return 0
    return file.tell()


def _next_member(file: IO[bytes], start: int, size: int) -> int:
    """Return the position of the first header from ``start`` on, or else ``size``."""
    for position in range(start, size, _BLOCK):
        file.seek(position)
        if found := _START.search(file.read(_BLOCK + _HEADER)):
            return position + found.start()
    return size


def _without_zeros(file: IO[bytes], start: int, end: int) -> int:
    """Return ``end``, less the zeros that a power cut leaves in place of the last writes."""
    for position in reversed(range(start, end, _BLOCK)):
        file.seek(position)
        data = file.read(min(_BLOCK, end - position)).rstrip(b"\0")
        if data:
            return position + len(data)
    return start
