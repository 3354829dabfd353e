"""Decide when to resend a proposal or a reveal that the tier above has not answered. No I/O."""

from __future__ import annotations

from typing import Final

from fleetfed.shared.clock import Milliseconds

FIRST_RETRY_DELAY_MS: Final = 5_000
"""An unanswered message is sent again after this delay, which doubles up to `MAX_RETRY_DELAY_MS`."""
MAX_RETRY_DELAY_MS: Final = 60_000


class RetryTimer:
    """Exponential backoff.

    Attributes:
        due: when to send again, in unix milliseconds; None if the timer is stopped.
    """

    def __init__(self) -> None:
        self.due: Milliseconds | None = None
        self._delay_ms = FIRST_RETRY_DELAY_MS

    def start(self, now: Milliseconds) -> None:
        """Start the timer. The next delay is twice as long."""
        self.due = now + self._delay_ms
        self._delay_ms = min(2 * self._delay_ms, MAX_RETRY_DELAY_MS)

    def start_longest(self, now: Milliseconds) -> None:
        """Start the timer with the maximum delay, and keep that delay."""
        self._delay_ms = MAX_RETRY_DELAY_MS
        self.start(now)

    def stop(self) -> None:
        """Cancel the next retry."""
        self.due = None

    def reset_backoff(self) -> None:
        """Make the next delay the shortest."""
        self._delay_ms = FIRST_RETRY_DELAY_MS
