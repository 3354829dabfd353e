"""Distinguish a link that is slowly delivering a message from one that has gone silent."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.mqtt.meter import ByteCount

_MIN_PROGRESS_BYTES: Final = 1024
"""This many received bytes mean that a message is arriving. Pings are smaller."""
_MAX_SILENCE_MS: Final = 3_600_000
"""After this long without a message, the device checks that the broker still accepts it."""


class LinkWatch:
    """Watches what arrives between two messages.

    Args:
        traffic: Returns the bytes on the link so far.
        steady_clock: A monotonic clock, in milliseconds.
    """

    def __init__(self, traffic: Callable[[], ByteCount], steady_clock: Callable[[], Milliseconds]) -> None:
        self._traffic = traffic
        self._steady_clock = steady_clock
        self._received = 0
        self._silent_since = steady_clock()

    def on_message(self) -> None:
        """Record that a whole message has arrived."""
        self._silent_since = self._steady_clock()
        self._received = self._traffic().received

    def take_progress(self) -> bool:
        """Return whether a part of a message has arrived since the last message or the last call."""
        previous_bytes = self._received
        self._received = self._traffic().received
        return self._received - previous_bytes >= _MIN_PROGRESS_BYTES

    def take_silence(self) -> bool:
        """Return True once for each hour without a message."""
        now = self._steady_clock()
        if now - self._silent_since < _MAX_SILENCE_MS:
            return False
        self._silent_since = now
        return True
