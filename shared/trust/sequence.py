"""Sequence numbers that never repeat for an identity, even after a crash."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Final

from fleetfed.shared.clock import unix_ms
from fleetfed.shared.system.files import write_atomic

_log = logging.getLogger(__name__)

_NUMBERS_PER_BLOCK: Final = 1024
_MAX_DIGITS: Final = 18
"""A longer number might not fit into a header."""


class SequenceFile:
    """Generates increasing numbers. The file always holds a number larger than any handed out.

    It is written once per block of 1024 numbers, so a crash skips some and repeats none, and flash wear stays low.

    If the file is corrupt, counting resumes from a number derived from the clock, far above any number used so far. A
    repeat would be harmless anyway: sequence numbers only order messages whose timestamps do not increase.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        try:
            stored = path.read_bytes()
        except FileNotFoundError:
            stored = b"1"
        if stored.strip().isdigit() and len(stored) <= _MAX_DIGITS:
            self._next = int(stored)
        else:
            _log.warning("%s is corrupt; continuing with sequence numbers derived from the clock", path)
            self._next = unix_ms() * _NUMBERS_PER_BLOCK
            write_atomic(path, str(self._next).encode(), mode=0o600)
        self._reserved = self._next

    def __call__(self) -> int:
        """Return the next number."""
        if self._next >= self._reserved:
            self._reserved = self._next + _NUMBERS_PER_BLOCK
            write_atomic(self._path, str(self._reserved).encode(), mode=0o600)
        number = self._next
        self._next += 1
        return number
