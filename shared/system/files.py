"""Write files atomically, lock state directories, and find who controls them."""

from __future__ import annotations

import fcntl
import hashlib
import os
import secrets
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from fleetfed.shared.errors import ConfigError, DirectoryInUseError

CHECKSUM_BYTES: Final = 32
_sync_data: Final = getattr(os, "fdatasync", os.fsync)


class Disk:
    """The file operations behind durable state, one method each, so that a test can make any of them fail.

    Each method documents what is durable when it returns.
    """

    def write(self, path: Path, *parts: bytes | bytearray | memoryview, mode: int = 0o600) -> None:
        """Write a new file from ``parts`` and make its content durable; its name becomes durable with `sync`."""
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, mode)
        with open(descriptor, "wb", buffering=0) as file:
            for part in parts:
                view = memoryview(part)
                while view:
                    view = view[file.write(view) :]
            os.fsync(descriptor)

    def write_at(self, path: Path, offset: int, data: bytes, *, sync: bool = False) -> None:
        """Write ``data`` into a file, which is created if it is missing; its content is durable only with ``sync``."""
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            view = memoryview(data)
            while view:
                written = os.pwrite(descriptor, view, offset)
                view = view[written:]
                offset = offset + written
            if sync:
                _sync_data(descriptor)
        finally:
            os.close(descriptor)

    def replace(self, source: Path, target: Path) -> None:
        """Rename ``source`` to ``target``, which is replaced; durable after `sync`."""
        os.replace(source, target)

    def remove(self, path: Path) -> None:
        """Delete a file if it exists; not durable."""
        path.unlink(missing_ok=True)

    def sync(self, directory: Path) -> None:
        """Make the names in ``directory`` durable."""
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


DISK: Final = Disk()


def write_atomic(path: Path, *parts: bytes | memoryview, mode: int = 0o644, disk: Disk = DISK) -> None:
    """Replace ``path`` by ``parts``: after a power cut it holds either the old or the new bytes.

    Args:
        path: the file to replace. Its directory is created if missing. A crash may leave a ``.NAME.*.new`` file there.
        parts: all of the file, in order.
        mode: permissions of the new file.
        disk: writes the file.

    Raises:
        OSError: with ``path`` as its file name.
    """
    directory = path.parent
    if not directory.is_dir():
        directory.mkdir(parents=True, exist_ok=True)
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(4)}.new")
    try:
        disk.write(temporary, *parts, mode=mode)
        disk.replace(temporary, path)
    except OSError as error:
        temporary.unlink(missing_ok=True)
        if error.filename is None:
            error.filename = str(path)
        raise
    disk.sync(directory)


def private_opener(path: str | Path, flags: int) -> int:
    """An ``opener`` for `open`. A file that it creates is accessible only to its owner, whatever the umask."""
    return os.open(path, flags, 0o600)


def write_unsynced(path: Path, data: bytes) -> None:
    """Replace a private file atomically for its readers. After a power cut it may be old, new or unreadable."""
    directory, name = os.path.split(path)
    temporary = os.path.join(directory, f".{name}")
    with open(temporary, "wb", opener=private_opener) as file:
        file.write(data)
    os.replace(temporary, path)


def overwrite(path: Path, data: bytes) -> None:
    """Write a small private file in place, without fsync. A crash may leave it unreadable.

    This is faster than emptying or replacing the file, which makes ext4 flush it at once and free its old block. That
    can take milliseconds.
    """
    with open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
        file.write(data)
        file.truncate()


def add_checksum(content: bytes) -> bytes:
    """Return ``content`` followed by its BLAKE2b-256, for `strip_checksum`."""
    return content + hashlib.blake2b(content, digest_size=CHECKSUM_BYTES).digest()


def strip_checksum(stored: bytes) -> bytes | None:
    """Return the content that `add_checksum` was given; None if any byte has changed."""
    content = stored[:-CHECKSUM_BYTES]
    return content if add_checksum(content) == stored else None


@contextmanager
def lock_file(path: Path, *, wait: bool = False, create: bool = True) -> Iterator[None]:
    """Hold an exclusive lock on a file. The kernel releases it if the process dies.

    Args:
        path: The file to lock.
        wait: Whether to block until the lock is free.
        create: Whether to create a missing file. If false, the file may be read-only.

    Raises:
        BlockingIOError: Another holder has the lock.
        OSError: The file cannot be opened, or its file system has no locks.
    """
    with ExitStack() as stack:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT if create else os.O_RDONLY, 0o600)
        stack.callback(os.close, descriptor)
        fcntl.flock(descriptor, fcntl.LOCK_EX if wait else fcntl.LOCK_EX | fcntl.LOCK_NB)
        # Unlock explicitly. After a mere close, a child that was forked in the meantime would still hold the lock.
        stack.callback(fcntl.flock, descriptor, fcntl.LOCK_UN)
        yield


@contextmanager
def lock_directory(directory: Path, *, may_be_read_only: bool = False) -> Iterator[None]:
    """Lock a state directory against other processes, and create it if it is missing; a crash frees the lock.

    Raises:
        DirectoryInUseError: another process uses the directory.
        ConfigError: the directory cannot be written. With ``may_be_read_only``, an existing lock file is enough.
    """
    with ExitStack() as stack:
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            try:
                stack.enter_context(lock_file(directory / "lock"))
            except OSError:
                if not may_be_read_only:
                    raise
                stack.enter_context(lock_file(directory / "lock", create=False))
        except BlockingIOError as error:
            raise DirectoryInUseError(
                f"the state directory {directory} is in use by another process; stop that process first"
            ) from error
        except OSError as error:
            raise ConfigError(f"cannot write to the state directory {directory}: {error.strerror}") from error
        yield


def reject_root(directory: Path, action: str) -> None:
    """Raise `ConfigError` if this process is root, and another account controls the directory."""
    if owner := other_owner(directory):
        raise ConfigError(
            f"root must not {action}, which another account controls. Run this command with `sudo -u '#{owner.st_uid}'`"
        )


def other_owner(directory: Path) -> os.stat_result | None:
    """Return the ``stat`` of the directory or its parent if this process is root and another account owns it."""
    if os.geteuid():
        return None
    # The parent's owner can replace the directory.
    for path in (directory, directory.parent):
        for follow in (False, True):
            with suppress(FileNotFoundError):
                stat = path.stat(follow_symlinks=follow)
                if stat.st_uid:
                    return stat
    return None
