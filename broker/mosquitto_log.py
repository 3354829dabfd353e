"""Forward Mosquitto's log, and remember its last lines."""

from __future__ import annotations

import re
import sys
from collections import deque
from contextlib import suppress
from typing import IO, Final

from fleetfed.shared.system.logs import make_thread

_KEPT_LOG_LINES: Final = 5
"""Several lines are kept, because Mosquitto prints a few lines of OpenSSL details after an error."""
_MAX_LINE_BYTES: Final = 1000
_TIMESTAMP_PATTERN: Final = re.compile(r"^\d+: ")
_DRAIN_TIMEOUT_SECONDS: Final = 5.0


class MosquittoLog:
    """Copies a Mosquitto process's stderr to this process's stderr, and closes the pipe at end of file."""

    def __init__(self, pipe: IO[bytes]) -> None:
        self._pipe = pipe
        self._last_lines: deque[str] = deque(maxlen=_KEPT_LOG_LINES)
        self._thread = make_thread(self._forward, name="mosquitto-log")
        self._thread.start()

    def last_error(self) -> str:
        """Return the last errors of a Mosquitto that has exited, or else its last line."""
        self._thread.join(_DRAIN_TIMEOUT_SECONDS)
        lines = list(self._last_lines)
        errors = [line for line in lines if "error" in line.lower()]
        return "; ".join(errors or lines[-1:]) or "it printed nothing"

    def _forward(self) -> None:
        with self._pipe:
            while data := self._pipe.readline(_MAX_LINE_BYTES):
                line = data.decode(errors="replace")
                if line.strip():
                    self._last_lines.append(_TIMESTAMP_PATTERN.sub("", line).strip().rstrip("."))
                # Keep reading even if the disk is full. Otherwise the pipe would fill up and block Mosquitto.
                with suppress(OSError):
                    sys.stderr.write(line)
