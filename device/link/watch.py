"""Tell a link that is slowly delivering a message from one that has gone silent."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from fleetfed.shared.mqtt.meter import ByteCount

_ARRIVING: Final = 1024
"""Bytes received since the last message from which another one is taken to be on its way; pings are fewer."""
_LONGEST_SILENCE: Final = 3_600_000
"""Milliseconds without a message after which the device checks that the broker still accepts it."""


class LinkWatch:
    """Watches what arrives between two messages.

    Args:
        traffic: Returns the bytes on the link so far.
        steady: A monotonic clock, in milliseconds.
    """

    def __init__(self, traffic: Callable[[], ByteCount], steady: Callable[[], int]) -> None:
        self._traffic = traffic
        self._steady = steady
        self._received = 0
        self._silent_since = steady()

    def on_message(self) -> None:
        """Record that a whole message has arrived."""
        self._silent_since = self._steady()
        self._received = self._traffic().received

    def take_progress(self) -> bool:
        """Return whether a part of a message has arrived since the last message or the last call."""
        before = self._received
        self._received = self._traffic().received
        return self._received - before >= _ARRIVING

    def take_silence(self) -> bool:
        """Return True once for each hour without a message."""
        now = self._steady()
        if now - self._silent_since < _LONGEST_SILENCE:
            return False
        self._silent_since = now
        return True
