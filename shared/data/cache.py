"""Keep decoded images and audio on disk, because the training process ends between rounds.

An entry is written once, when its file is first read. Each load deletes the entries that it did not use. A load must
fit in the memory limit, so the cache stays about that small. A missing or corrupt entry only costs time, so files are
written without fsync.
"""

from __future__ import annotations

import hashlib
import logging
import shutil
import zlib
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from fleetfed.shared.data import store
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.system.logs import warn_once

_log = logging.getLogger(__name__)

DISK_RESERVE_BYTES: Final = 256 << 20
"""This much disk space stays free for models and updates."""


def key_of(value: object) -> str:
    """Return a short hash of a value, such as a file's path, size and modification time."""
    return hashlib.sha256(repr(value).encode()).hexdigest()[:24]


class Cache:
    """The cache entries of one load of the data.

    Args:
        root: the cache's directory; None to keep nothing.
        use: the purpose of the load. Loads with the same purpose replace each other's entries.
    """

    def __init__(self, root: Path | None, use: str) -> None:
        self._root = root
        self._use = use
        self._unused: set[str] = set()
        if root is not None:
            self._unused = {path.name for path in root.glob(f"*.{use}")}

    def get(self, file: object, form: object, decode: Callable[[], dict[str, Array]]) -> dict[str, Array]:
        """Return a file's arrays for the decoder settings ``form``. Call ``decode`` on a cache miss."""
        if self._root is None:
            return decode()
        path = self._root / f"{key_of(file)}.{key_of(form)}.{self._use}"
        self._unused.discard(path.name)
        with suppress(OSError, ValueError):
            data = path.read_bytes()
            if data[:4] == zlib.crc32(data[4:]).to_bytes(4):
                return store.unpack(data[4:])
        arrays = decode()
        _store(path, arrays)
        return arrays

    def delete_unused(self) -> None:
        """Delete the entries that this load did not use."""
        if self._root is not None:
            _delete(self._root, self._unused)


def delete_orphans(root: Path, files: Iterable[object]) -> None:
    """Delete the entries of files that are not in ``files``.

    If iterating ``files`` raises `OSError`, the entries of the files not yet seen are deleted too.
    """
    names = [path.name for path in root.glob("*")]
    if not names:
        return
    orphan_keys = {_file_key(name) for name in names}
    with suppress(OSError):
        for file in files:
            orphan_keys.discard(key_of(file))
    _delete(root, (name for name in names if _file_key(name) in orphan_keys))


def _store(path: Path, arrays: dict[str, Array]) -> None:
    problem = "the disk is almost full"
    try:
        path.parent.mkdir(mode=0o700, exist_ok=True)
        if shutil.disk_usage(path.parent).free > DISK_RESERVE_BYTES:
            data = store.pack(arrays)
            path.write_bytes(zlib.crc32(data).to_bytes(4) + data)
            return
    except OSError as error:
        problem = str(error.strerror)
    warn_once(_log, f"cannot cache examples in {path.parent}: {problem}. Each reading decodes them again")


def _file_key(entry_name: str) -> str:
    return entry_name.partition(".")[0]


def _delete(root: Path, names: Iterable[str]) -> None:
    for name in names:
        try:
            (root / name).unlink(missing_ok=True)
        except OSError as error:
            warn_once(_log, f"cannot delete cached examples in {root}: {error.strerror}")
