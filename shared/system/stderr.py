"""Filter what native libraries write to stderr. They write to the descriptor, and cannot be silenced."""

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
"""Without this lock, a second thread would save the first thread's buffer as the original stderr, and restore it."""


@contextmanager
def filtered_stderr(harmless: re.Pattern[str]) -> Iterator[list[str]]:
    """Buffer stderr during a block. Then forward every line that does not match ``harmless``.

    A crash in the block loses its lines. With FLEETFED_RUNTIME_LOG set, nothing is held back or dropped.

    Yields:
        A list that receives the lines that are passed on, when the block ends.
    """
    forwarded_lines: list[str] = []
    with _REDIRECT_LOCK, ExitStack() as stack:
        if not os.environ.get("FLEETFED_RUNTIME_LOG"):
            # If no buffer can be opened, or a daemon runs without stderr, skip the filtering.
            with suppress(OSError):
                original = os.dup(_STDERR_DESCRIPTOR)
                stack.callback(os.close, original)
                buffer = stack.enter_context(_open_buffer())
                os.dup2(buffer.fileno(), _STDERR_DESCRIPTOR)
                stack.callback(_forward_lines, buffer, harmless, forwarded_lines)
                stack.callback(os.dup2, original, _STDERR_DESCRIPTOR)
        yield forwarded_lines


def _open_buffer() -> IO[bytes]:
    # Prefer a file in memory, because a container may have no writable directory.
    if hasattr(os, "memfd_create"):
        return open(os.memfd_create("stderr"), "a+b")
    return tempfile.TemporaryFile()


def _forward_lines(buffer: IO[bytes], harmless: re.Pattern[str], forwarded_lines: list[str]) -> None:
    buffer.seek(0)
    lines = buffer.read().decode(errors="replace").splitlines()
    forwarded_lines.extend(line for line in lines if not harmless.search(line))
    # Ignore errors, so that a closed stderr pipe does not fail the caller.
    with suppress(OSError), open(_STDERR_DESCRIPTOR, "w", encoding="utf-8", closefd=False) as stderr:
        stderr.writelines(f"{line}\n" for line in forwarded_lines)
