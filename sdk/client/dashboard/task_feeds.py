"""Follow each task that a tab of the dashboard shows."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

from fleetfed.sdk.client.control import ControlClient
from fleetfed.sdk.client.dashboard.feed import Feed
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.wire.tasks import DEFAULT

_UNWATCHED: Final = 30.0
"""Seconds without a request until a task's connection is closed. It occupies one of the operator's slots."""


class TaskFeeds:
    """The feed of a client's own task, and those of other tasks while they are in demand.

    Attributes:
        own: The feed of the client's task, which the caller runs.
    """

    def __init__(self, client: ControlClient) -> None:
        self.own = Feed(client)
        self._others: dict[str, tuple[Feed, asyncio.Task[None]]] = {}
        self._wanted: set[str] = set()
        self._attempted: dict[str, asyncio.Event] = {}

    def get(self, task: str) -> Feed:
        """Return the feed of a task, or `own` for an empty name.

        Raises:
            ConfigError: The fleet has no such task.
            FleetFedError: The last attempt to follow the task has failed. The next call tries again.
        """
        if task in ("", self.own.view.task):
            return self.own
        if task in self._others and self._others[task][1].done():
            self._others.pop(task)[1].result()
        if task not in self._others:
            client = self.own.client
            names = (DEFAULT, *(client.coordinator.tasks if client.coordinator else ()))
            if task not in names:
                raise ConfigError(f"the fleet has no task {task}. Its tasks are: {', '.join(names)}")
            feed = Feed(client.for_task(task))
            attempted = self._attempted[task] = asyncio.Event()
            following = asyncio.create_task(self._follow(task, feed), name=f"dashboard-{task}")
            following.add_done_callback(lambda _: attempted.set())
            self._others[task] = feed, following
        self._wanted.add(task)
        return self._others[task][0]

    async def is_away(self, feed: Feed) -> bool:
        """Return whether a feed's coordinator is unreachable. A new feed first finishes its attempt to connect."""
        if feed is not self.own:
            await self._attempted[feed.client.config.task].wait()
        return feed.client.is_away

    async def close(self) -> None:
        """Close the connections of the other tasks."""
        running = [each for _, each in self._others.values()]
        for each in running:
            each.cancel()
        await asyncio.gather(*running, return_exceptions=True)

    async def _follow(self, task: str, feed: Feed) -> None:
        async with feed.client:
            self._attempted[task].set()
            following = asyncio.create_task(feed.run())
            try:
                while task in self._wanted and not following.done():
                    self._wanted.remove(task)
                    await asyncio.wait([following], timeout=_UNWATCHED)
            finally:
                following.cancel()
                with contextlib.suppress(asyncio.CancelledError):
                    await following
