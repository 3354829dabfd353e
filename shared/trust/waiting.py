"""Hold broadcasts until the trust metadata or revocation list that they depend on arrives.

Brokers deliver different topics in any order. A member that lost its state or slept long may lack what its first
message depends on. Such a message waits, one per topic, and is verified again when a prerequisite arrives. No I/O.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from fleetfed.shared.errors import RejectReason, RemoteProtocolError

RETRYABLE: Final = frozenset(
    {
        RejectReason.BAD_CERTIFICATE,
        RejectReason.BELOW_POLICY,
        RejectReason.EXPIRED_CERTIFICATE,
        RejectReason.STALE_TRUST,
        RejectReason.WRONG_ROLE,
    }
)
"""Reasons for a rejection that newer metadata may remove: it names authorities, coordinators and the policy, and its
time of issue sets a clock that is behind."""


class PendingBroadcasts:
    """Broadcasts that wait for the trust metadata or the revocation list that they need."""

    def __init__(self) -> None:
        self._messages: dict[str, bytes] = {}
        self._changed = False

    @contextmanager
    def defer_if_premature(self, topic: str, payload: bytes) -> Iterator[None]:
        """Verify a topic's latest message inside; if it needs newer metadata, it is kept for another attempt."""
        self._messages.pop(topic, None)
        try:
            yield
        except RemoteProtocolError as error:
            if error.reason in RETRYABLE:
                self.keep(topic, payload)
            raise

    def keep(self, topic: str, payload: bytes) -> None:
        """Hold a message, replacing the previous one on its topic."""
        self._messages[topic] = payload

    def prerequisite_arrived(self) -> None:
        """Record that metadata or a revocation list was accepted, so that `ready` returns the waiting messages."""
        self._changed = True

    def ready(self) -> list[tuple[str, bytes]]:
        """Remove and return the topics and payloads to verify again."""
        if not self._changed:
            return []
        self._changed = False
        messages, self._messages = self._messages, {}
        return list(messages.items())
