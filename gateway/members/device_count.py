"""Decide when to send the site's device count upstream: after a change, but not too often. No I/O."""

from __future__ import annotations

from typing import Final

from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.wire.messages import DeviceCount

DEVICE_COUNT_DELAY_MS: Final = 100
"""The device count is sent this long after a change, so that many changes share one message."""
DEVICE_COUNT_MIN_INTERVAL_MS: Final = 1_000


class DeviceCountTimer:
    """Remembers the last device count that was sent.

    Attributes:
        due: when to count again, in unix milliseconds; None if nothing has changed.
    """

    def __init__(self) -> None:
        self.due: Milliseconds | None = None
        self._sent: DeviceCount | None = None
        self._sent_at = 0

    def schedule(self, now: Milliseconds) -> None:
        """Note that the count may have changed."""
        # The clock may have been set back since the last device count.
        sent_at = min(now, self._sent_at)
        due = max(now + DEVICE_COUNT_DELAY_MS, sent_at + DEVICE_COUNT_MIN_INTERVAL_MS)
        if self.due is None or due < self.due:
            self.due = due

    def repeat(self, now: Milliseconds) -> None:
        """Send the count soon, even if it has not changed."""
        self._sent = None
        self.due = now + DEVICE_COUNT_DELAY_MS

    def take(self, count: DeviceCount, now: Milliseconds) -> bool:
        """Record the count that was due, and return whether to send it."""
        self.due = None
        if count == self._sent:
            return False
        self._sent = count
        self._sent_at = now
        return True
