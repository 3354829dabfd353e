"""The progress of a transfer, for logs and operators. No I/O."""

from __future__ import annotations

from typing import Final

from fleetfed.shared.clock import Milliseconds

FIRST_REPORT_DELAY_MS: Final = 5_000
"""A shorter transfer is not reported."""
_MIN_REPORT_INTERVAL_MS: Final = 10_000


class Progress:
    """Counts the bytes of one transfer, and decides when to report them.

    >>> progress = Progress(2_000_000, done=0, now=0)
    >>> progress.advance(16_000, now=1_000), progress.advance(144_000, now=10_000), str(progress)
    (False, True, '160 of 2000 kB (8 %) after 10 s, 128 kbit/s')

    Args:
        size: bytes of the whole transfer.
        done: bytes that an earlier attempt transferred.
        now: milliseconds.

    Attributes:
        elapsed_ms: milliseconds from the start to the last call of `advance`.
    """

    def __init__(self, size: int, *, done: int, now: Milliseconds) -> None:
        self.elapsed_ms = 0
        self._size = size
        self._done_bytes = self._resumed_bytes = done
        self._began = now
        self._report_at = now + FIRST_REPORT_DELAY_MS

    def __str__(self) -> str:
        rate = 8 * (self._done_bytes - self._resumed_bytes) // max(1, self.elapsed_ms)
        amount = f"{self._done_bytes // 1000} of {self._size // 1000} kB ({self.percent} %)"
        return f"{amount} after {self.elapsed_ms // 1000} s, {rate} kbit/s"

    @property
    def percent(self) -> int:
        """The progress, from 0 to 100."""
        return 100 * self._done_bytes // self._size

    def advance(self, size: int, now: Milliseconds) -> bool:
        """Count ``size`` more bytes; return whether a report is due."""
        self._done_bytes = min(self._size, self._done_bytes + size)
        self.elapsed_ms = max(0, now - self._began)
        if now < self._report_at:
            return False
        self._report_at = now + _MIN_REPORT_INTERVAL_MS
        return True
