"""Turn a fatal failure into one error that names the directory and the remedy."""

from __future__ import annotations

import errno
import os
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from fleetfed.shared.errors import CorruptStateError, FleetFedError, StorageError

_DISK_FULL_MESSAGE: Final = "the disk is full; free some space and restart"
_READ_ONLY_MESSAGE: Final = (
    "the file system is read-only, which often means that the disk has failed. Check the kernel log, make the file "
    "system writable and restart"
)
_IO_ERROR_MESSAGE: Final = (
    "the disk reports I/O errors. Check the kernel log, replace the disk and restore the directory"
)

_MESSAGE_BY_ERRNO: Final = {
    errno.ENOSPC: _DISK_FULL_MESSAGE,
    errno.EDQUOT: "the disk quota is exceeded; free some space or raise the quota, then restart",
    errno.EROFS: _READ_ONLY_MESSAGE,
    errno.EIO: _IO_ERROR_MESSAGE,
}
_MESSAGE_BY_SQLITE_CODE: Final = {
    sqlite3.SQLITE_FULL: _DISK_FULL_MESSAGE,
    sqlite3.SQLITE_READONLY: "the database is not writable; fix its owner and permissions, then restart",
    sqlite3.SQLITE_IOERR: _IO_ERROR_MESSAGE,
}
_CORRUPTION_SQLITE_CODES: Final = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR)
"""SQLITE_ERROR means a missing table or column. The statements are constant, so the stored schema has changed."""
_MIN_FREE_DISK_BYTES: Final = 1 << 20
"""With less free space, the disk counts as full. SQLite may report a full disk as an I/O error, because it maps files
into memory."""


@contextmanager
def single_error(state: Path) -> Iterator[None]:
    """Reduce an exception group to a single error, and turn a disk failure into a `StorageError`.

    Args:
        state: the directory that the process writes to.

    Raises:
        StorageError: ``state`` cannot be written. The message gives the cause and the fix.
    """
    try:
        yield
    except Exception as error:
        leaves = list(_leaves(error))
        remedy = next((leaf_remedy for leaf in leaves if (leaf_remedy := disk_remedy(leaf, state))), "")
        if remedy:
            raise StorageError(f"{state}: {remedy}") from error
        if leaves == [error]:
            raise
        # A deliberate error explains more than the errors that followed from it.
        raise next((leaf for leaf in leaves if isinstance(leaf, FleetFedError)), leaves[0]) from error


def disk_remedy(error: BaseException, directory: Path) -> str:
    """Return what to do about the disk under ``directory`` if it caused ``error``; else empty."""
    cause: BaseException | None = error
    while cause is not None and not isinstance(cause, CorruptStateError):
        if isinstance(cause, OSError) and cause.errno in _MESSAGE_BY_ERRNO:
            return _MESSAGE_BY_ERRNO[cause.errno]
        if isinstance(cause, sqlite3.Error):
            # The low byte is the primary code (SQLite's documentation, "Result and Error Codes").
            remedy = _MESSAGE_BY_SQLITE_CODE.get(getattr(cause, "sqlite_errorcode", 0) & 0xFF, "")
            return (
                _DISK_FULL_MESSAGE
                if remedy == _IO_ERROR_MESSAGE and shutil.disk_usage(directory).free < _MIN_FREE_DISK_BYTES
                else remedy
            )
        cause = cause.__cause__
    return ""


def find_disk_problem(directory: Path) -> str:
    """Return a message if a directory's disk is full or read-only. The service cannot write its status file then."""
    try:
        disk = os.statvfs(directory)
    except OSError:
        return ""
    if disk.f_flag & os.ST_RDONLY:
        return f"{directory}: {_READ_ONLY_MESSAGE}"
    free_blocks = disk.f_bavail if os.geteuid() else disk.f_bfree
    # Some file systems report no size.
    if disk.f_blocks and free_blocks * disk.f_frsize < _MIN_FREE_DISK_BYTES:
        return f"{directory}: the disk is full; free some space"
    return ""


def database_error(error: BaseException, path: Path) -> StorageError:
    """Return the error for an SQLite file that could not be used: a `CorruptStateError` if its content is invalid."""
    code = getattr(error, "sqlite_errorcode", None)
    if code == sqlite3.SQLITE_READONLY:
        # SQLite also reports this for a header whose "write version" it does not know ("Database File Format", 1.3.3).
        with path.open("rb") as file:
            if file.read(19)[18:] > b"\x02":
                return CorruptStateError("its header is invalid", path)
    is_external = isinstance(error, OSError) or (code is not None and code & 0xFF not in _CORRUPTION_SQLITE_CODES)
    return StorageError(f"{path}: {error}") if is_external else CorruptStateError(str(error), path)


def _leaves(error: BaseException) -> Iterator[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        for inner in error.exceptions:
            yield from _leaves(inner)
    else:
        yield error
