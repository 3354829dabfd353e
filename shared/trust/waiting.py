"""Hold broadcasts until the trust metadata or revocation list that they depend on arrives.

Brokers deliver different topics in any order. A member that lost its state or slept long may lack what its first
message depends on. Such a message waits, one per topic, and is verified again when a prerequisite arrives.

The prerequisite may also have been missed. A broker cluster can fail to deliver a retained message that is
published while a client subscribes (https://github.com/vernemq/vernemq/issues/2251). So the member subscribes again,
once for each rejected message. No I/O.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from fleetfed.shared.errors import RejectReason, RemoteProtocolError, TooOldError
from fleetfed.shared.wire.topics import Broadcast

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
    """Broadcasts that wait for the trust metadata or the revocation list that they need.

    Args:
        revocations: the broadcast from which this member reads the revocation list.
    """

    def __init__(self, revocations: Broadcast = Broadcast.REVOKED) -> None:
        self._revocations = revocations
        self._rejected: dict[str, int] = {}
        self._missing: set[Broadcast] = set()
        self._messages: dict[str, bytes] = {}
        self._changed = False

    @contextmanager
    def defer_if_premature(self, topic: str, payload: bytes) -> Iterator[None]:
        """Verify a topic's latest message inside; if it needs newer metadata, it is kept for another attempt."""
        self._messages.pop(topic, None)
        try:
            yield
        except RemoteProtocolError as error:
            # The owners may withdraw a setting that this version does not know.
            if error.reason in RETRYABLE or isinstance(error, TooOldError):
                self.keep(topic, payload)
            self.rejected(topic, payload, error.reason)
            raise

    def rejected(self, topic: str, payload: bytes, reason: RejectReason | None) -> None:
        """Record which prerequisites could lift a rejection, so that `take_missing` returns them."""
        # A refetched prerequisite can cause the same rejection again, which must not start a loop.
        if reason in RETRYABLE and self._rejected.get(topic) != hash(payload):
            self._rejected[topic] = hash(payload)
            self._missing.add(Broadcast.TRUST)
            if reason is RejectReason.STALE_TRUST:
                self._missing.add(self._revocations)

    def take_missing(self) -> list[Broadcast]:
        """Remove and return the broadcasts to subscribe to again."""
        missing = self._missing
        self._missing = set()
        return sorted(missing)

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
        messages = self._messages
        self._messages = {}
        return list(messages.items())
