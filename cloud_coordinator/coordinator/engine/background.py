"""Run slow work in background tasks of the coordinator's event loop, and report its first failure."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any


class Background:
    """The background tasks that compute steps, verify messages and export releases.

    Attributes:
        failed: A future that gets the exception of the first failed task. It is None before `start`.
    """

    def __init__(self) -> None:
        self.failed: asyncio.Future[None] | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    def start(self) -> None:
        """Start to report failures. Call this once, on the event loop."""
        self.failed = asyncio.get_running_loop().create_future()

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a coroutine in a task that `idle` waits for. The coroutine must pass on its own events."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_done)
        return task

    def _on_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        error = None if task.cancelled() else task.exception()
        if isinstance(error, Exception) and self.failed is not None and not self.failed.done():
            self.failed.set_exception(error)

    async def idle(self) -> None:
        """Wait until all tasks have finished. Interrupted work would have to be repeated after a restart."""
        while self._tasks:
            await asyncio.wait(self._tasks)
