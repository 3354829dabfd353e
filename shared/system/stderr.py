"""Filter what native libraries write to stderr. They use the file descriptor, and have no switch for a message."""

from __future__ import annotations

import os
import re
import tempfile
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import IO, Final

_STDERR_DESCRIPTOR: Final = 2
_REDIRECT_LOCK: Final = threading.RLock()
"""Without it, a second thread would mistake the first one's buffer for stderr, and restore that last."""


@contextmanager
def filtered_stderr(harmless: re.Pattern[str]) -> Iterator[list[str]]:
    """Hold stderr back during a block. Then pass on every line in which ``harmless`` finds no match.

    A crash in the block loses its lines. With FLEETFED_RUNTIME_LOG set, nothing is held back or dropped.

    Yields:
        A list that receives the lines that are passed on, when the block ends.
    """
    forwarded_lines: list[str] = []
    with _REDIRECT_LOCK, ExitStack() as stack:
        if not os.environ.get("FLEETFED_RUNTIME_LOG"):
            # Without a buffer, all lines are shown. A daemon may also run without stderr.
            with suppress(OSError):
                original = os.dup(_STDERR_DESCRIPTOR)
                stack.callback(os.close, original)
                buffer = stack.enter_context(_open_buffer())
                os.dup2(buffer.fileno(), _STDERR_DESCRIPTOR)
                stack.callback(_forward_lines, buffer, harmless, forwarded_lines)
                stack.callback(os.dup2, original, _STDERR_DESCRIPTOR)
        yield forwarded_lines


def _open_buffer() -> IO[bytes]:
    # A container may have no writable directory.
    if hasattr(os, "memfd_create"):
        return open(os.memfd_create("stderr"), "a+b")
    return tempfile.TemporaryFile()


def _forward_lines(buffer: IO[bytes], harmless: re.Pattern[str], forwarded_lines: list[str]) -> None:
    buffer.seek(0)
    lines = buffer.read().decode(errors="replace").splitlines()
    forwarded_lines.extend(line for line in lines if not harmless.search(line))
    # A reader of stderr that has gone must not fail the work.
    with suppress(OSError), open(_STDERR_DESCRIPTOR, "w", encoding="utf-8", closefd=False) as stderr:
        stderr.writelines(f"{line}\n" for line in forwarded_lines)
