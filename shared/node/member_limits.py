"""Message limits per member, so that no member keeps its node from serving the others. No I/O."""

from __future__ import annotations

from typing import Final

from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.node.rate_limit import RateLimiter
from fleetfed.shared.wire.chunks import continues_message
from fleetfed.shared.wire.topics import MemberTopic, Verb

MAX_MESSAGES_PER_SECOND: Final = 10
"""The sustained rate per member. A busy member sends a handful of messages per round."""
MAX_BURST_MESSAGES: Final = 200
"""A member may send this many at once, for example after a lost connection."""
_OVERLOAD_RECEIPT_INTERVAL_SECONDS: Final = 10.0
_REJECTED_PRESENCE_DELAY_MS: Final = 10_000
"""A member's last rejected presence is accepted once the member has sent no further presence for this long."""
_MAX_KEPT_REJECTED_PRESENCES: Final = 1000
_MAX_KEPT_REJECTED_PRESENCE_BYTES: Final = 4096
"""An honest presence has a few hundred bytes."""


class MemberLimits:
    """Counts the messages of each member; the chunks of one message count as one."""

    def __init__(self) -> None:
        self._messages = RateLimiter(rate=MAX_MESSAGES_PER_SECOND, burst=MAX_BURST_MESSAGES)
        self._answers = RateLimiter(rate=1 / _OVERLOAD_RECEIPT_INTERVAL_SECONDS, burst=0)
        self._rejected_presences: dict[MemberTopic, tuple[bytes, int]] = {}

    def check(self, topic: MemberTopic, payload: bytes, now: Milliseconds) -> None:
        """Count one message that came at ``now`` (unix milliseconds).

        Raises:
            RemoteProtocolError: `OVERLOADED`; the member has used up its share.
        """
        if continues_message(payload):
            return
        self._rejected_presences.pop(topic, None)
        try:
            self.spend(topic, 1, now)
        except RemoteProtocolError:
            # A presence is sent once and holds until the next one. Keep it for `due`, or the member would stay unknown.
            if (
                topic.verb is Verb.STATE
                and len(payload) <= _MAX_KEPT_REJECTED_PRESENCE_BYTES
                and len(self._rejected_presences) < _MAX_KEPT_REJECTED_PRESENCES
            ):
                self._rejected_presences[topic] = payload, now
            raise

    def due(self, now: Milliseconds) -> list[tuple[MemberTopic, bytes]]:
        """Return the last rejected presence of each member that has since become quiet."""
        if not self._rejected_presences:
            return []
        # If the clock was set back, `rejected_at` is in the future. That presence is due at once.
        presences = [
            (topic, payload)
            for topic, (payload, rejected_at) in self._rejected_presences.items()
            if not rejected_at <= now < rejected_at + _REJECTED_PRESENCE_DELAY_MS
        ]
        for topic, _ in presences:
            del self._rejected_presences[topic]
        return presences

    def spend(self, topic: MemberTopic, cost: int, now: Milliseconds) -> None:
        """Count something that takes as much work as ``cost`` messages.

        Raises:
            RemoteProtocolError: `OVERLOADED`; the member has used up its share.
        """
        member = f"{topic.kind}/{topic.member}"
        if not self._messages.allows(member, now=now / 1000, cost=cost):
            detail = f"{topic.member} is sending more than {MAX_MESSAGES_PER_SECOND} messages per second"
            raise RemoteProtocolError(RejectReason.OVERLOADED, detail)

    def answer_due(self, topic: MemberTopic, now: Milliseconds) -> bool:
        """Return whether to tell the member that it sends too much, at most once every ten seconds."""
        return self._answers.allows(f"{topic.kind}/{topic.member}", now=now / 1000)
