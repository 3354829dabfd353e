"""Detect two processes that share an identity and keep taking over each other's connection. No I/O."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from fleetfed.shared.clock import Milliseconds

_MIN_PROCESS_COMEBACKS_FOR_CONFLICT: Final = 3
"""A replaced process must come back this often to prove that two processes share an identity.

A lower number would give false alarms: redelivered presences can make each of two processes appear to return once.
"""


@dataclass(frozen=True, slots=True)
class IdentityConflict:
    """The record of which processes connected with one identity.

    Attributes:
        session: the latest process's session, from its presence.
        replaced: the previous process's session.
        returns: how often a process came back after another one had replaced it.
        at: when two processes were last seen to use the identity at once, in unix milliseconds; 0 for never.
    """

    session: int = 0
    replaced: int = 0
    returns: int = 0
    at: Milliseconds = 0

    def record(self, session: int, now: Milliseconds) -> IdentityConflict:
        """Return a copy that includes the session of a new presence."""
        if session == self.session:
            return self
        returns = self.returns + (session == self.replaced)
        is_conflict = returns >= _MIN_PROCESS_COMEBACKS_FOR_CONFLICT and returns > self.returns
        return IdentityConflict(session, self.session, returns, now if is_conflict else self.at)
