"""Follow each task that a tab of the dashboard shows."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import dataclass
from typing import Final

from fleetfed.sdk.client.control import ControlClient
from fleetfed.sdk.client.dashboard.feed import Feed
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.wire.tasks import DEFAULT_TASK_NAME

_IDLE_TIMEOUT_SECONDS: Final = 30.0
"""Another task's connection is closed after this long without a request, to free the operator's connection slot."""


@dataclass(frozen=True, slots=True)
class _OtherTask:
    """A feed with its own connection; ``attempted`` is set when it has connected or failed to."""

    feed: Feed
    following: asyncio.Task[None]
    attempted: asyncio.Event


class TaskFeeds:
    """The feed of a client's own task, plus a feed for each other task that a tab has recently requested.

    Attributes:
        own: The feed of the client's task, which the caller runs.
    """

    def __init__(self, client: ControlClient) -> None:
        self.own = Feed(client)
        self._others: dict[str, _OtherTask] = {}
        self._requested_tasks: set[str] = set()

    def get(self, task: str) -> Feed:
        """Return the feed of a task, or `own` for an empty name.

        Raises:
            ConfigError: The fleet has no such task.
            FleetFedError: The last attempt to follow the task has failed. The next call tries again.
        """
        if task in ("", self.own.view.task):
            return self.own
        if task in self._others and self._others[task].following.done():
            self._others.pop(task).following.result()
        if task not in self._others:
            client = self.own.client
            names = (DEFAULT_TASK_NAME, *(client.coordinator.tasks if client.coordinator else ()))
            if task not in names:
                raise ConfigError(f"the fleet has no task {task}. Its tasks are: {', '.join(names)}")
            feed = Feed(client.for_task(task))
            attempted = asyncio.Event()
            following = asyncio.create_task(self._follow(task, feed, attempted), name=f"dashboard-{task}")
            following.add_done_callback(lambda _: attempted.set())
            self._others[task] = _OtherTask(feed, following, attempted)
        self._requested_tasks.add(task)
        return self._others[task].feed

    async def is_away(self, feed: Feed) -> bool:
        """Return whether a feed's coordinator is unreachable. A new feed first finishes its attempt to connect.

        Raises:
            NoAnswerError: The feed's attempt to connect has failed.
        """
        other = self._others.get(feed.view.task)
        if other is not None:
            await other.attempted.wait()
            if other.following.done():
                other.following.result()
        return feed.client.is_away

    async def close(self) -> None:
        """Close the connections of the other tasks."""
        feed_tasks = [other.following for other in self._others.values()]
        for feed_task in feed_tasks:
            feed_task.cancel()
        await asyncio.gather(*feed_tasks, return_exceptions=True)

    async def _follow(self, task: str, feed: Feed, attempted: asyncio.Event) -> None:
        async with feed.client:
            attempted.set()
            feed_task = asyncio.create_task(feed.run())
            try:
                while task in self._requested_tasks and not feed_task.done():
                    self._requested_tasks.remove(task)
                    await asyncio.wait([feed_task], timeout=_IDLE_TIMEOUT_SECONDS)
            finally:
                feed_task.cancel()
                with contextlib.suppress(asyncio.CancelledError):
                    await feed_task
