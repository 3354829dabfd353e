"""Find the members that went offline while their broker was down. A restarted broker sends no wills. No I/O."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.wire.topics import MemberKind

LIVENESS_TIMEOUT_MS: Final = 180_000
"""Within this time, a running member notices the restart, reconnects and repeats its presence."""

MemberKey = tuple[MemberKind, str]


class LivenessCheck:
    """Tracks which members have repeated their presence.

    Attributes:
        due: when to call `take_silent`, in unix milliseconds; None if no check is running.
    """

    def __init__(self) -> None:
        self.due: Milliseconds | None = None
        self._heard: set[MemberKey] = set()
        self._silent: set[MemberKey] = set()

    def interrupt(self) -> None:
        """Start collecting presences anew, since some may arrive before the gateway learns of a broker restart."""
        self._heard.clear()

    def start(self, connected: Iterable[MemberKey], now: Milliseconds) -> None:
        """Expect a presence from each member that was connected."""
        self._silent = set(connected) - self._heard
        self.due = now + LIVENESS_TIMEOUT_MS

    def record_presence(self, member: MemberKey) -> None:
        """Record a presence."""
        self._heard.add(member)
        self._silent.discard(member)

    def take_silent(self, now: Milliseconds) -> set[MemberKey]:
        """End a check that is due, and return the members that have not repeated their presence."""
        if self.due is None or now < self.due:
            return set()
        silent = self._silent
        self._silent = set()
        self.due = None
        return silent
