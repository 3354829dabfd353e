"""Count how many devices must be present before a round opens. Pure."""

from __future__ import annotations

from typing import Final

from fleetfed.shared.clock import Milliseconds

RECONNECT_GRACE_MS: Final = 15_000
"""Rounds wait this long for a device to reconnect before they open without it."""


class DeviceRequirement:
    """The number of devices that a round needs, minus those that have been offline for `RECONNECT_GRACE_MS`."""

    def __init__(self) -> None:
        self._known_count = 0
        self._max_known_count = 0
        self._excused_count = 0
        self._grace_started_at: Milliseconds | None = None

    def update(self, *, known: int, present: int, now: Milliseconds) -> None:
        """Update the counts.

        Args:
            known: Number of devices that the gateways know.
            present: Number of known devices that are ready, asleep or resting.
            now: The current time, in unix milliseconds.
        """
        self._known_count = known
        self._max_known_count = max(self._max_known_count, known)
        away = max(0, self._max_known_count - present)
        if away <= self._excused_count:
            self._excused_count = away
            self._grace_started_at = None
        elif self._grace_started_at is None or now < self._grace_started_at:
            self._grace_started_at = now
        elif now >= self._grace_started_at + RECONNECT_GRACE_MS:
            self._excused_count = away
            self._grace_started_at = None

    def needed(self, start_when: int, *, revoked: int = 0) -> int:
        """Return how many devices must be ready or asleep.

        A device that was revoked, or that has been offline for a while, lowers the number by at most one. So a round
        does not open just because a gateway knows only a few devices so far.

        Args:
            start_when: The setting `start_when`.
            revoked: Number of certificates that were revoked since `start_when` was set.
        """
        # Revoked devices disappear from the known ones as well, and must not be subtracted twice.
        forgotten = min(revoked, self._max_known_count - self._known_count)
        known = self._max_known_count - forgotten
        excused = max(0, self._excused_count - forgotten)
        remaining = max(start_when - revoked, min(start_when, known))
        return max(1, remaining - excused, min(remaining, known - excused))

    def next_deadline(self) -> Milliseconds | None:
        """Return when the requirement drops because devices are offline, in unix milliseconds, or None."""
        return None if self._grace_started_at is None else self._grace_started_at + RECONNECT_GRACE_MS
