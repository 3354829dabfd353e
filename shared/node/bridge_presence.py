"""Presence of members behind a bridge: while the bridge is down they count as lost.

A member that connects only to its site's broker has its last will there. If that broker's link to the node above
breaks, only the broker above can report it, for the bridge (`Verb.LINK`). Both messages are unsigned and decide only
who is waited for (docs/concepts/protocol.md, rule 6). No I/O.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.messages import MemberState, Presence

_LINK: Final = {b"1": True, b"0": False, b"": None}


def parse_link(payload: bytes) -> bool | None:
    """Return whether a bridge is up; None for an empty payload, which means that there is no bridge.

    Raises:
        RemoteProtocolError: `RejectReason.MALFORMED` if it is not one of Mosquitto's three payloads.
    """
    if payload not in _LINK:
        raise RemoteProtocolError(RejectReason.MALFORMED, f"the bridge's link state {payload[:8]!r} is invalid")
    return _LINK[payload]


class Uplinks:
    """Derive each member's state from its own presence and from its bridge's.

    Args:
        limit: maximum number of members to remember. The presence of further ones is used as it is.
    """

    def __init__(self, *, limit: int = limits.MAX_COHORT) -> None:
        self._limit = limit
        self._said: dict[str, Presence] = {}
        self._down: set[str] = set()

    def presence(self, member: str, presence: Presence | None) -> Presence | None:
        """Record a member's presence or will, or None if it was cleared. Return the effective presence."""
        if presence is None:
            self._said.pop(member, None)
            return None
        before = self._said.get(member)
        if not presence.is_stale_will(before) and (before is not None or len(self._said) < self._limit):
            self._said[member] = presence
        return self._counts(member, presence)

    def link(self, member: str, up: bool | None) -> Presence | None:
        """Record the state of a member's bridge, as `parse_link` reads it.

        Returns:
            The member's effective presence, or None if it has sent none yet.
        """
        if up is not False:
            self._down.discard(member)
        elif len(self._down) < self._limit:
            self._down.add(member)
        said = self._said.get(member)
        return None if said is None else self._counts(member, said)

    def _counts(self, member: str, said: Presence) -> Presence:
        # A member that stopped gracefully is never waited for.
        if member in self._down and said.state is MemberState.READY:
            return replace(said, state=MemberState.LOST)
        return said
