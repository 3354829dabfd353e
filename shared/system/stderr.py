"""Filter what native libraries write to stderr. They use the file descriptor, and have no switch for a message."""

from __future__ import annotations

import os
import re
import tempfile
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import IO, Final

_STDERR: Final = 2
_REDIRECTING: Final = threading.RLock()
"""Without it, a second thread would take the first one's buffer for stderr, and put that back last."""


@contextmanager
def filtered_stderr(harmless: re.Pattern[str]) -> Iterator[list[str]]:
    """Hold stderr back during a block. Then pass on every line in which ``harmless`` finds no match.

    A crash in the block loses its lines. With FLEETFED_RUNTIME_LOG set, nothing is held back or dropped.

    Yields:
        A list that receives the lines that are passed on, when the block ends.
    """
    kept: list[str] = []
    with _REDIRECTING, ExitStack() as stack:
        if not os.environ.get("FLEETFED_RUNTIME_LOG"):
            # Without a buffer, all lines are shown. A daemon may also run without stderr.
            with suppress(OSError):
                original = os.dup(_STDERR)
                stack.callback(os.close, original)
                buffer = stack.enter_context(_open_buffer())
                os.dup2(buffer.fileno(), _STDERR)
                stack.callback(_pass_on, buffer, harmless, kept)
                stack.callback(os.dup2, original, _STDERR)
        yield kept


def _open_buffer() -> IO[bytes]:
    # A container may have no writable directory.
    if hasattr(os, "memfd_create"):
        return open(os.memfd_create("stderr"), "a+b")
    return tempfile.TemporaryFile()


def _pass_on(buffer: IO[bytes], harmless: re.Pattern[str], kept: list[str]) -> None:
    buffer.seek(0)
    lines = buffer.read().decode(errors="replace").splitlines()
    kept.extend(line for line in lines if not harmless.search(line))
    # A reader of stderr that has gone must not fail the work.
    with suppress(OSError), open(_STDERR, "w", encoding="utf-8", closefd=False) as stderr:
        stderr.writelines(f"{line}\n" for line in kept)
