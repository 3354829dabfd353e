"""Bulletins for scripted gateways, which publish each one at once."""

from __future__ import annotations

from fleetfed.shared.wire.bulletin import TOPIC_BY_KIND, Bulletin, Entry, MessageCache, tag_of
from fleetfed.shared.wire.topics import Broadcast, SiteTopics


class Bulletins:
    """Writes the bulletins of one site."""

    def __init__(self, topics: SiteTopics) -> None:
        self._topic = topics.broadcast(Broadcast.BULLETIN)
        self._kinds = {topics.broadcast(what): kind for kind, what in TOPIC_BY_KIND.items()}
        self._current = dict.fromkeys(self._kinds, b"")
        self._cache = MessageCache()

    def announce(self, topic: str, payload: bytes) -> list[tuple[str, bytes]]:
        """Return what to retain for a message: itself, and then a bulletin if its topic is part of one."""
        if topic not in self._current:
            return [(topic, payload)]
        self._current[topic] = payload
        signed, garbage = [], []
        for name, message in self._current.items():
            probe = MessageCache()
            probe.add(message)
            if any(name.endswith(TOPIC_BY_KIND[kind]) for kind in probe.messages):
                signed.append(message)
            elif message:
                # No real gateway relays this. The bulletin names it, so that the device fetches it.
                garbage.append(Entry(self._kinds[name], tag_of(message)))
        bulletin = Bulletin((*self._cache.write(signed).entries, *garbage))
        return [(topic, payload), (self._topic, bulletin.encode())]
