"""Lock an identity for the one program that has the connection, and open a Unix socket for the others.

Both are in the identity's folder. The kernel releases the lock of a program that was killed, whose old socket is
replaced.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

_LOCK: Final = ".connection.lock"
_SOCKET: Final = ".connection.socket"
_LONGEST: Final = 103
"""Longest path of a socket in bytes: Linux allows 107, macOS 103."""


@contextlib.contextmanager
def take(folder: Path) -> Iterator[socket.socket]:
    """Take the lock; yield the socket for other programs, which is bound but does not listen yet.

    Args:
        folder: the identity's, which only its owner can read.

    Raises:
        BlockingIOError: another program has the lock.
        OSError: the folder or its file system does not support a lock and a socket.
    """
    lock = os.open(folder / _LOCK, os.O_RDWR | os.O_CREAT, 0o600)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        path = folder / _SOCKET
        path.unlink(missing_ok=True)
        with socket.socket(socket.AF_UNIX) as channel, _address(folder) as address:
            channel.bind(address)
            try:
                path.chmod(0o600)
                yield channel
            finally:
                path.unlink(missing_ok=True)
    finally:
        os.close(lock)


def ask(folder: Path) -> socket.socket:
    """Connect to the program that has the connection.

    Raises:
        OSError: no program listens.
    """
    channel = socket.socket(socket.AF_UNIX)
    try:
        # The socket does not block, because it would wait for ever for a program that hangs with a full queue.
        channel.setblocking(False)
        with _address(folder) as address:
            channel.connect(address)
    except BaseException:
        channel.close()
        raise
    return channel


@contextlib.contextmanager
def _address(folder: Path) -> Iterator[str]:
    """Yield the socket's path, or a shorter path to the same file if it is too long for a socket's address."""
    path = str(folder / _SOCKET)
    if len(os.fsencode(path)) <= _LONGEST:
        yield path
        return
    with tempfile.TemporaryDirectory() as short:
        link = Path(short, "d")
        link.symlink_to(folder.absolute())
        yield str(link / _SOCKET)
