"""Restore a round's signed messages from the gateway's bulletins, and fetch those lost by missing a bulletin."""

from __future__ import annotations

from typing import Final, Protocol

from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.wire.bulletin import BULLETIN_TOPICS, TOPIC_BY_KIND, Bulletin, Entry, MessageCache, tag_of
from fleetfed.shared.wire.topics import Broadcast, SiteTopics

MAX_TOPICS_FETCHED_AT_ONCE: Final = 3
"""A device's other subscriptions and a download leave this many of `limits.MAX_SUBSCRIPTIONS` free."""
RESUBSCRIBE_AFTER_MS: Final = 60_000
"""A subscription that has delivered nothing for this long is repeated, because the broker may have rejected it."""


class Subscriber(Protocol):
    """The part of the device's session that fetches a retained message."""

    def subscribe(self, *filters: str) -> None: ...  # noqa: D102
    def unsubscribe(self, *filters: str) -> None: ...  # noqa: D102


class BulletinReader:
    """Turns bulletins into the messages that they name, as if each had arrived on its own topic.

    If a message cannot be restored, the device subscribes to its topic. It unsubscribes once the topic has delivered a
    message and the device has the message that the latest bulletin lists for that topic. So a late copy of an old
    bulletin cannot end a fetch.

    Args:
        session: subscribes to the topics.
        topics: the topics of the device's site.
        cache: the messages that the device had when it last stopped.
    """

    def __init__(self, session: Subscriber, topics: SiteTopics, cache: MessageCache) -> None:
        self._session = session
        self._topics = topics
        self._fetchable = [topics.broadcast(broadcast) for broadcast in BULLETIN_TOPICS]
        self.cache = cache
        self._latest = Bulletin()
        self._delivered: dict[str, bytes] = {}
        self._unanswered: set[str] = set()
        self._subscribed: dict[str, int] = {}

    @property
    def patch(self) -> bytes:
        """The patch in the latest bulletin, which is not verified; empty if there is none."""
        return self._latest.patch

    @property
    def is_fetching(self) -> bool:
        """Whether a message is missing."""
        return bool(self._subscribed)

    def deliver_again(self) -> None:
        """Make `receive` return all messages of the next bulletin, even the unchanged ones."""
        self._delivered.clear()

    def receive(self, topic: str, payload: bytes, now: Milliseconds) -> list[tuple[str, bytes]]:
        """Return the topics and payloads to verify: a bulletin's new messages, or any other message unchanged.

        Raises:
            RemoteProtocolError: the bulletin is corrupt.
        """
        if topic == self._topics.broadcast(Broadcast.BULLETIN) and payload:
            return self._read(Bulletin.decode(payload), now)
        if topic in self._subscribed:
            self.cache.add(payload)
            self._unanswered.discard(topic)
            self._delivered[topic], self._subscribed[topic] = tag_of(payload), now
            self._fetch_missing(now)
        elif topic in self._fetchable:
            # The broker may still have a subscription of an earlier process that crashed.
            self._session.unsubscribe(topic)
            self._delivered[topic] = tag_of(payload)
        return [(topic, payload)]

    def _read(self, bulletin: Bulletin, now: Milliseconds) -> list[tuple[str, bytes]]:
        self._latest = bulletin
        self.cache.read(bulletin)
        new = []
        for entry in bulletin.entries:
            topic = self._topic(entry)
            if not self.cache.has(entry):
                if topic not in self._subscribed:
                    self._unanswered.add(topic)
            elif self._delivered.get(topic) != entry.tag:
                self._delivered[topic] = entry.tag
                new.append((topic, self.cache.messages[entry.kind]))
        self._fetch_missing(now)
        return new

    def _topic(self, entry: Entry) -> str:
        return self._topics.broadcast(TOPIC_BY_KIND[entry.kind])

    def _fetch_missing(self, now: Milliseconds) -> None:
        unanswered = [topic for topic in self._fetchable if topic in self._unanswered]
        missing = [self._topic(entry) for entry in self._latest.entries if not self.cache.has(entry)]
        needed_topics = list(dict.fromkeys(unanswered + missing))[:MAX_TOPICS_FETCHED_AT_ONCE]
        finished_topics = [topic for topic in self._subscribed if topic not in needed_topics]
        if finished_topics:
            self._session.unsubscribe(*finished_topics)
        subscribed = {}
        new = []
        for topic in needed_topics:
            since = self._subscribed.get(topic)
            if since is not None and 0 <= now - since < RESUBSCRIBE_AFTER_MS:
                subscribed[topic] = since
            else:
                subscribed[topic] = now
                new.append(topic)
        self._subscribed = subscribed
        if new:
            self._session.subscribe(*new)
