"""Hold broadcasts and receipts until the trust metadata or revocation list that they depend on arrives.

Brokers deliver different topics in any order. A member that lost its state or slept long may lack what its first
message depends on. Such a message waits, and is verified again when a prerequisite arrives. A message with a verified
signature replaces those that wait on its topic. One whose signer is not trusted yet waits behind them.

The prerequisite may also have been missed. A broker cluster can fail to deliver a retained message that is
published while a client subscribes (https://github.com/vernemq/vernemq/issues/2251). So the member subscribes again,
once for each rejected message. No I/O.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from fleetfed.shared.errors import RejectReason, RemoteProtocolError, TooOldError
from fleetfed.shared.wire.topics import Broadcast

_UNVERIFIED_SIGNATURE_REASONS: Final = frozenset(
    {RejectReason.BAD_CERTIFICATE, RejectReason.EXPIRED_CERTIFICATE, RejectReason.WRONG_ROLE}
)
RETRYABLE_REASONS: Final = _UNVERIFIED_SIGNATURE_REASONS | {RejectReason.BELOW_POLICY, RejectReason.STALE_TRUST}
"""Newer metadata may lift these rejections. It names the authorities, the coordinators and the policy, and its time of
issue sets a clock that is behind."""
MAX_WAITING_MESSAGES_PER_TOPIC: Final = 4


def with_unverified(waiting: list[bytes], payload: bytes) -> list[bytes]:
    """Append an unverified ``payload`` to a copy of a topic's waiting messages. At the limit, replace the last one."""
    if waiting[-1:] == [payload]:
        return waiting
    return [*waiting[: MAX_WAITING_MESSAGES_PER_TOPIC - 1], payload]


class PendingBroadcasts:
    """Broadcasts that wait for the trust metadata or the revocation list that they need.

    Args:
        revocations: the broadcast from which this member reads the revocation list.
    """

    def __init__(self, revocations: Broadcast = Broadcast.REVOKED) -> None:
        self._revocations = revocations
        self._rejected: dict[str, deque[int]] = {}
        self._missing: set[Broadcast] = set()
        self._messages: dict[str, list[bytes]] = {}
        self._changed = False

    @contextmanager
    def defer_if_premature(self, topic: str, payload: bytes) -> Iterator[None]:
        """Wrap the verification of a topic's latest message. Keep the message if it needs newer metadata."""
        waiting = self._messages.pop(topic, [])
        try:
            yield
        except RemoteProtocolError as error:
            if error.reason in _UNVERIFIED_SIGNATURE_REASONS:
                self._messages[topic] = with_unverified(waiting, payload)
            elif error.reason in RETRYABLE_REASONS or isinstance(error, TooOldError):
                # A `TooOldError` can also be lifted: the owners may withdraw the setting that this version does not
                # know.
                self.keep(topic, payload)
            else:
                self._messages[topic] = waiting
            self.rejected(topic, payload, error.reason)
            raise

    def rejected(self, topic: str, payload: bytes, reason: RejectReason | None) -> None:
        """Record which prerequisites could lift a rejection, so that `take_missing` returns them."""
        # A refetched prerequisite can cause the same rejection again, which must not start a loop.
        rejected_hashes = self._rejected.setdefault(topic, deque(maxlen=MAX_WAITING_MESSAGES_PER_TOPIC))
        if reason in RETRYABLE_REASONS and hash(payload) not in rejected_hashes:
            rejected_hashes.append(hash(payload))
            self._missing.add(Broadcast.TRUST)
            if reason is RejectReason.STALE_TRUST:
                self._missing.add(self._revocations)

    def take_missing(self) -> list[Broadcast]:
        """Remove and return the broadcasts to subscribe to again."""
        missing = self._missing
        self._missing = set()
        return sorted(missing)

    def keep(self, topic: str, payload: bytes) -> None:
        """Hold a message whose signature is verified, replacing the others on its topic."""
        self._messages[topic] = [payload]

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
        return [(topic, payload) for topic, waiting in messages.items() for payload in waiting]
