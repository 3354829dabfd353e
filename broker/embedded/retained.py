"""Storage for retained messages, within their limits."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from fleetfed.broker.config import BrokerLimits
from fleetfed.broker.embedded.sessions import ApplicationMessage
from fleetfed.broker.embedded.store import BrokerStore
from fleetfed.broker.embedded.topictree import RetainedTree
from fleetfed.shared.wire.topics import member_branch, site_root


@dataclass(slots=True)
class _Usage:
    messages: int = 0
    bytes: int = 0


class RetainedStore:
    """The last retained message of every topic.

    Every member has its own quota, and so does every site for its node's messages. A full quota does not affect the
    others. Topics outside any fleet share one quota.

    Attributes:
        size: bytes of all retained messages.
    """

    def __init__(self, limits: BrokerLimits, store: BrokerStore) -> None:
        self._limits = limits
        self._store = store
        self._tree: RetainedTree[ApplicationMessage] = RetainedTree()
        self._usage: dict[str, _Usage] = {}
        self.size = 0

    def __len__(self) -> int:
        return len(self._tree)

    def put(self, message: ApplicationMessage, now: float) -> bool:
        """Retain ``message`` in place of the previous one, or clear the topic if it is empty.

        Returns:
            ``False`` if a limit forbids it; the previous message stays.
        """
        topic = message.topic
        if not message.payload:
            if self._remove(topic):
                self._store.delete_retained(topic)
            return True
        # The retained message needs its own copy. Deliveries of the live message count as queued memory, those of the
        # retained one do not, because it is in memory anyway.
        kept = ApplicationMessage(topic, message.payload, message.qos, True, message.properties, message.expires_at)
        if not self._keep(kept):
            return False
        self._store.save_retained(kept, now)
        return True

    def restore(self, message: ApplicationMessage) -> None:
        """Load the retained messages from the store, within the limits, and delete the rest."""
        if not self._keep(message):
            self._store.delete_retained(message.topic)

    def match(self, topic_filter: str, now: float) -> Iterator[ApplicationMessage]:
        """Return the unexpired retained messages that ``topic_filter`` selects."""
        for _, message in self._tree.match(topic_filter):
            if message.expires_at is None or message.expires_at > now:
                yield message

    def expire(self, now: float) -> None:
        """Remove expired messages."""
        for topic, message in list(self._tree.items()):
            if message.expires_at is not None and message.expires_at <= now:
                self._remove(topic)
                self._store.delete_retained(topic)

    def _keep(self, message: ApplicationMessage) -> bool:
        limits, topic = self._limits, message.topic
        member = member_branch(topic)
        if member is not None:
            most, most_bytes = limits.max_member_retained_messages, limits.max_member_retained_bytes
        else:
            most, most_bytes = limits.max_retained_messages, limits.max_retained_bytes
        usage = self._usage.get(_room(topic)) or _Usage()
        old = self._tree.get(topic)
        grown = message.size - (old.size if old is not None else 0)
        if (old is None and usage.messages >= most) or usage.bytes + grown > most_bytes:
            return False
        self._usage[_room(topic)] = usage
        usage.messages += old is None
        usage.bytes += grown
        self.size += grown
        message.holders = 1
        self._tree.set(topic, message)
        return True

    def _remove(self, topic: str) -> bool:
        old = self._tree.remove(topic)
        if old is None:
            return False
        self.size -= old.size
        usage = self._usage[_room(topic)]
        usage.messages -= 1
        usage.bytes -= old.size
        if not usage.messages:
            del self._usage[_room(topic)]
        return True


def _room(topic: str) -> str:
    """Return the key of the quota that a topic counts for: a member's branch, a site, or "" for a topic of no fleet."""
    return member_branch(topic) or site_root(topic) or ""
