"""Find the members that went offline while their broker was down. A restarted broker sends no wills. No I/O.

A client cannot tell whether its broker has restarted, so every connection begins a check.
"""

from __future__ import annotations

from typing import Final

from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.wire.messages import MemberState, Presence
from fleetfed.shared.wire.topics import MemberKind

LIVENESS_TIMEOUT_MS: Final = 180_000
"""Within this time, a running member notices the restart, reconnects and repeats its presence."""

MemberKey = tuple[MemberKind, str]


class LivenessCheck:
    """Tracks which members have repeated their presence.

    Attributes:
        due: when to call `take_due`, in unix milliseconds; None if no check is running.
    """

    def __init__(self) -> None:
        self.due: Milliseconds | None = None
        self._heard: set[MemberKey] = set()

    def start(self, now: Milliseconds) -> None:
        """Expect a presence from each connected member."""
        self._heard.clear()
        self.due = now + LIVENESS_TIMEOUT_MS

    def cancel(self) -> None:
        """End the check without a result, because no presence can arrive while the gateway has no connection."""
        self.due = None

    def record_presence(self, member: MemberKey, presence: Presence | None, *, live: bool) -> None:
        """Record a presence. A retained copy proves nothing, because the broker may have loaded it from an old save."""
        # A device that cannot train also leaves `NOT_READY` behind when it stops, so that operators see its problem.
        if self.due is not None and presence is not None and (live or presence.state is MemberState.NOT_READY):
            self._heard.add(member)

    def take_due(self, now: Milliseconds) -> bool:
        """End the check if it is due, and return whether it was."""
        if self.due is None or now < self.due:
            return False
        self.due = None
        return True

    def has_heard(self, member: MemberKey) -> bool:
        """Return whether a member has repeated its presence during the last check."""
        return member in self._heard
