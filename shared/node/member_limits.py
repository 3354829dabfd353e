"""Message limits per member, so that no member keeps its node from serving the others. No I/O."""

from __future__ import annotations

from typing import Final

from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.node.rate_limit import RateLimiter
from fleetfed.shared.wire.chunks import continues_message
from fleetfed.shared.wire.topics import MemberTopic, Verb

RATE: Final = 10
"""Messages per second that a member may send in the long run; a busy one sends a handful per round."""
BURST: Final = 200
"""Messages that it may send at once, as after a lost connection."""
_ANSWER_SECONDS: Final = 10.0
_QUIET: Final = 10_000
"""Milliseconds without a rejected presence until the last one is taken after all."""
_MAX_REJECTED: Final = 1000
"""Members whose rejected presence is kept."""
_LARGEST: Final = 4096
"""Bytes of a presence that is kept; an honest one has some hundred."""


class MemberLimits:
    """Counts the messages of each member; the chunks of one message count as one."""

    def __init__(self) -> None:
        self._messages = RateLimiter(rate=RATE, burst=BURST)
        self._answers = RateLimiter(rate=1 / _ANSWER_SECONDS, burst=0)
        self._rejected: dict[MemberTopic, tuple[bytes, int]] = {}

    def check(self, topic: MemberTopic, payload: bytes, now: int) -> None:
        """Count one message that came at ``now`` (unix milliseconds).

        Raises:
            RemoteProtocolError: `OVERLOADED`; the member has used up its share.
        """
        if continues_message(payload):
            return
        self._rejected.pop(topic, None)
        try:
            self.spend(topic, 1, now)
        except RemoteProtocolError:
            # A presence is sent once and holds until the next one. Without it, the member would stay unknown.
            if topic.verb is Verb.STATE and len(payload) <= _LARGEST and len(self._rejected) < _MAX_REJECTED:
                self._rejected[topic] = payload, now
            raise

    def due(self, now: int) -> list[tuple[MemberTopic, bytes]]:
        """Return the last rejected presence of each member that has since become quiet."""
        if not self._rejected:
            return []
        # A rejection lies in the future if the clock was set back.
        found = [(topic, payload) for topic, (payload, at) in self._rejected.items() if not at <= now < at + _QUIET]
        for topic, _ in found:
            del self._rejected[topic]
        return found

    def spend(self, topic: MemberTopic, cost: int, now: int) -> None:
        """Count something that takes as much work as ``cost`` messages.

        Raises:
            RemoteProtocolError: `OVERLOADED`; the member has used up its share.
        """
        member = f"{topic.kind}/{topic.member}"
        if not self._messages.allows(member, now=now / 1000, cost=cost):
            detail = f"{topic.member} is sending more than {RATE} messages per second"
            raise RemoteProtocolError(RejectReason.OVERLOADED, detail)

    def answer_due(self, topic: MemberTopic, now: int) -> bool:
        """Return whether to tell the member that it sends too much, which happens once in ten seconds."""
        return self._answers.allows(f"{topic.kind}/{topic.member}", now=now / 1000)
