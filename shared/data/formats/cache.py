"""Keep decoded images, audio and logs on disk, because the training process ends between rounds.

The entry of an image or a recording is written once, when its file is first read. Each load deletes the entries that
it did not use. A load must fit in the memory limit, so the cache stays about that small. A missing or corrupt entry
only costs time, so files are written without fsync.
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

from fleetfed.shared.data.formats import example_store
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.system.logs import warn_once

_log = logging.getLogger(__name__)

DISK_RESERVE_BYTES: Final = 256 << 20
"""This much disk space stays free for models and updates."""
_LOG_IDENTITY_BYTES: Final = 4096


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
        with suppress(ValueError):
            return example_store.unpack(read_entry(path))
        arrays = decode()
        write_entry(path, example_store.pack(arrays))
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


def log_identity(path: Path) -> bytes:
    """Return what stands for a log in the cache: its start, which stays as it grows. It is empty if there is no log."""
    with suppress(OSError):
        if path.is_file():
            with path.open("rb") as file:
                return file.read(_LOG_IDENTITY_BYTES)
    return b""


def log_entry(root: Path, path: Path) -> Path:
    """Return the entry for the readings of a log."""
    return root / f"{key_of(log_identity(path))}.log"


def read_entry(path: Path) -> bytes:
    """Return an entry's content; empty if it is missing or corrupt."""
    with suppress(OSError), path.open("rb") as file:
        checksum, data = file.read(4), file.read()
        if checksum == zlib.crc32(data).to_bytes(4):
            return data
    return b""


def write_entry(path: Path, data: bytes) -> None:
    """Write an entry, or log why not."""
    problem = "the disk is almost full"
    try:
        path.parent.mkdir(mode=0o700, exist_ok=True)
        if shutil.disk_usage(path.parent).free > DISK_RESERVE_BYTES:
            with path.open("wb") as file:
                file.writelines([zlib.crc32(data).to_bytes(4), data])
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
