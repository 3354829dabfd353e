"""Publish the messages of a round at the site: each in full on its own topic, and together as one bulletin."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from fleetfed.shared.wire.bulletin import BULLETIN_TOPICS, MessageCache
from fleetfed.shared.wire.topics import Broadcast, SiteTopics

MAX_WAIT_FOR_NEXT_PLAN_SECONDS: Final = 0.25
"""A change waits this long for the next plan, so that both share one bulletin."""


class BulletinPublisher:
    """Keeps the site's bulletin up to date.

    Args:
        retain: retains a payload on a topic of the site's broker.
        site: the site's topics.
        limit: bytes that fit into one retained message.
    """

    def __init__(self, retain: Callable[[str, bytes], None], site: SiteTopics, *, limit: int) -> None:
        self._retain = retain
        self._site = site
        self._limit = limit
        self._cache = MessageCache()
        self._current = dict.fromkeys(BULLETIN_TOPICS, b"")
        self._patch = b""
        self._changed, self._flushed = asyncio.Event(), asyncio.Event()

    @property
    def is_holding(self) -> bool:
        """Whether a change is not in a bulletin yet."""
        return self._changed.is_set()

    def publish(self, broadcast: Broadcast, message: bytes, *, patch: bytes = b"") -> None:
        """Retain a signed message on its topic now, and add it to a bulletin within `MAX_WAIT_FOR_NEXT_PLAN_SECONDS`.

        Args:
            broadcast: one of the bulletin's topics.
            message: the message; empty to clear the topic.
            patch: the latest patch as published, if the message is a manifest.
        """
        self._retain(self._site.broadcast(broadcast), message)
        self._current[broadcast] = message
        if broadcast is Broadcast.MODEL:
            self._patch = patch
        self._changed.set()
        self._flushed.clear()

    async def run(self) -> None:
        """Until cancelled, publish the changes that no plan flushes within `MAX_WAIT_FOR_NEXT_PLAN_SECONDS`."""
        while True:
            await self._changed.wait()
            try:
                async with asyncio.timeout(MAX_WAIT_FOR_NEXT_PLAN_SECONDS):
                    await self._flushed.wait()
            except TimeoutError:
                self.flush()

    def flush(self) -> None:
        """Publish the changes now, if there are any."""
        if self.is_holding:
            self._changed.clear()
            self._flushed.set()
            bulletin = self._cache.write(filter(None, self._current.values()), patch=self._patch, limit=self._limit)
            self._retain(self._site.broadcast(Broadcast.BULLETIN), bulletin.encode())
