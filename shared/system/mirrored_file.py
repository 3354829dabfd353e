"""A small durable value that changes often, stored as two copies that are overwritten in place.

Replacing a file takes two fsyncs, and allocates and frees an inode and a block. Here a write takes one fsync of one
block. Each write fsyncs one copy and then updates the other without fsync. The copies take turns, so a power cut always
leaves an intact copy of the last completed write. If one copy becomes corrupt, it is restored from the other.

::

    copy = sequence u64 ‖ size u32 ‖ content ‖ BLAKE2b-256 of all that ‖ the rest of a longer, older copy
"""

from __future__ import annotations

import logging
import struct
from pathlib import Path
from typing import Final

from fleetfed.shared.errors import CorruptStateError
from fleetfed.shared.system.files import CHECKSUM_BYTES, DISK, Disk, add_checksum, strip_checksum, write_atomic

_log = logging.getLogger(__name__)

_PREFIX_STRUCT: Final = struct.Struct("<QI")


class MirroredFile:
    """The files ``path`` and ``path.copy``, for one process at a time. Call `read` before `write`."""

    def __init__(self, path: Path, *, disk: Disk = DISK) -> None:
        self.paths = path, path.with_name(f"{path.name}.copy")
        self._disk = disk
        self._sequence = 0
        self._in_place = False

    def read(self, *, repair: bool = True) -> bytes | None:
        """Return the latest content; None if nothing was written yet. Without ``repair``, any process may call this.

        Raises:
            CorruptStateError: no copy is intact.
        """
        copies = {path: _parse(path.read_bytes()) for path in self.paths if path.exists()}
        if not copies:
            return None
        if not any(copies.values()):
            raise CorruptStateError("no copy is intact", self.paths[0])
        self._sequence, content = max(filter(None, copies.values()))
        corrupt = [path for path, copy in copies.items() if copy is None]
        if corrupt and repair:
            _log.warning("%s is corrupt, and is restored from its copy", corrupt[0])
            self.write(content)
        return content

    def write(self, content: bytes) -> None:
        """Make ``content`` durable. After a power cut, `read` returns either ``content`` or the previous content."""
        self._sequence += 1
        data = add_checksum(_PREFIX_STRUCT.pack(self._sequence, len(content)) + content)
        first = self.paths[self._sequence % 2]
        second = self.paths[1 - self._sequence % 2]
        # After a start or an error, it is unknown which copy is durable. So replace both atomically, to avoid a torn
        # write.
        in_place = self._in_place
        self._in_place = False
        if in_place:
            self._disk.write_at(first, 0, data, sync=True)
            self._disk.write_at(second, 0, data)
        else:
            for path in (first, second):
                write_atomic(path, data, mode=0o600, disk=self._disk)
        self._in_place = True


def _parse(raw: bytes) -> tuple[int, bytes] | None:
    if len(raw) < _PREFIX_STRUCT.size:
        return None
    sequence, size = _PREFIX_STRUCT.unpack_from(raw)
    checked = strip_checksum(raw[: _PREFIX_STRUCT.size + size + CHECKSUM_BYTES])
    return None if checked is None else (sequence, checked[_PREFIX_STRUCT.size :])
