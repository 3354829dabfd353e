"""Decide when to resend a proposal or a reveal that the tier above has not answered. No I/O."""

from __future__ import annotations

from typing import Final

RETRY: Final = 5_000
"""Milliseconds until an unanswered message is sent again; doubled up to `RETRY_CAP`."""
RETRY_CAP: Final = 60_000


class RetryTimer:
    """Exponential backoff.

    Attributes:
        due: when to send again, in unix milliseconds; None if the timer is stopped.
    """

    def __init__(self) -> None:
        self.due: int | None = None
        self._pause = RETRY

    def start(self, now: int) -> None:
        """Start a pause. The next one is twice as long."""
        self.due = now + self._pause
        self._pause = min(2 * self._pause, RETRY_CAP)

    def start_longest(self, now: int) -> None:
        """Start a pause of the maximum length, and keep that length."""
        self._pause = RETRY_CAP
        self.start(now)

    def stop(self) -> None:
        """Cancel the next retry."""
        self.due = None

    def reset_backoff(self) -> None:
        """Make the next pause the shortest."""
        self._pause = RETRY
