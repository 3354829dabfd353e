"""Detect two processes that share an identity and keep taking over each other's connection. No I/O."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

_RETURNS: Final = 3
"""Times that a replaced process must come back until two programs certainly share an identity.

A broker that repeats what was not confirmed shows each of two processes once more, not three times."""


@dataclass(frozen=True, slots=True)
class IdentityConflict:
    """The record of which processes connected with one identity.

    Attributes:
        session: the last one, as its presence names it.
        replaced: the one before.
        returns: how often a process came back that another one had replaced.
        at: when two processes were last seen to use the identity at once, in unix milliseconds; 0 for never.
    """

    session: int = 0
    replaced: int = 0
    returns: int = 0
    at: int = 0

    def record(self, session: int, now: int) -> IdentityConflict:
        """Return the record with the process that a presence names."""
        if session == self.session:
            return self
        returns = self.returns + (session == self.replaced)
        certain = returns >= _RETURNS and returns > self.returns
        return IdentityConflict(session, self.session, returns, now if certain else self.at)
