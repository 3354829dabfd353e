"""Two queues that keep disk writes and long computations off the event loop.

`JournalWriter` writes rows, and sends a message only after all earlier decisions are on disk. `WorkQueue` runs slow
jobs in order. The next batch fills while the current one is written or computed. Many updates thus share one fsync and
one thread switch, and a single update does not wait. Both queues apply backpressure to senders to limit memory use.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Executor
from dataclasses import dataclass
from typing import Any, Final, TypeVar

from fleetfed.gateway.storage.journal import Journal, Rows
from fleetfed.shared.errors import RemoteProtocolError

T = TypeVar("T")
MAX_QUEUED_BYTES: Final = 16 << 20
"""While either queue holds this many bytes, the gateway receives no more messages."""
_MAX_JOBS_PER_BATCH: Final = 32
"""Kept small, because handling the results of a full batch blocks the event loop for a few milliseconds."""


class _BoundedQueue:
    def __init__(self, executor: Executor) -> None:
        self._executor = executor
        self._wake = asyncio.Event()
        self._waiting_bytes = 0
        self._space_freed = asyncio.Event()

    async def wait_for_space(self) -> None:
        """Wait until fewer than `MAX_QUEUED_BYTES` bytes are queued."""
        while self._waiting_bytes >= MAX_QUEUED_BYTES:
            self._space_freed.clear()
            await self._space_freed.wait()

    def _release(self, size: int) -> None:
        self._waiting_bytes -= size
        self._space_freed.set()


class JournalWriter(_BoundedQueue):
    """Queue of journal rows and of the sends that depend on them, in the order of the machine's instructions.

    Args:
        journal: receives the rows.
        executor: one thread that writes the journal.
    """

    def __init__(self, journal: Journal, executor: Executor) -> None:
        super().__init__(executor)
        self._journal = journal
        self._queue: list[Rows | Callable[[], object]] = []
        self._busy = False
        self.commits = 0

    @property
    def idle(self) -> bool:
        """Whether nothing is queued, being written or being sent."""
        return not self._queue and not self._busy

    def store(self, statements: Rows) -> None:
        """Queue rows."""
        self._queue.append(statements)
        self._waiting_bytes += _size_in_bytes(statements)
        self._wake.set()

    def send(self, send: Callable[[], object]) -> None:
        """Call ``send`` once everything queued before is durable, at once if nothing is queued."""
        if self.idle:
            send()
            return
        self._queue.append(send)
        self._wake.set()

    async def run(self) -> None:
        """Work until cancelled.

        Raises:
            StorageError: the disk is full or broken. Nothing that depended on the write was sent.
        """
        loop = asyncio.get_running_loop()
        while True:
            await self._wake.wait()
            self._wake.clear()
            batch = self._queue
            self._queue = []
            self._busy = True
            statements = [statement for item in batch if isinstance(item, list) for statement in item]
            if statements:
                await loop.run_in_executor(self._executor, self._journal.write, statements)
                self._release(_size_in_bytes(statements))
                self.commits += 1
            for item in batch:
                if not isinstance(item, list):
                    item()
            self._busy = False


def _size_in_bytes(statements: Rows) -> int:
    return sum(len(value) for _, values in statements for value in values if isinstance(value, bytes | memoryview))


@dataclass(frozen=True, slots=True)
class _Job:
    work: Callable[[], Any]
    on_result: Callable[[Any], None]
    small: bool
    size: int


class WorkQueue(_BoundedQueue):
    """Runs jobs sequentially, and returns their results in the same order.

    A single small job runs on the event loop, which is faster than switching threads. In the thread, hashing and adding
    release the GIL, and use another core.

    Args:
        executor: one thread.
    """

    def __init__(self, executor: Executor) -> None:
        super().__init__(executor)
        self._queue: deque[_Job] = deque()
        self._running = 0

    @property
    def idle(self) -> bool:
        """Whether nothing is waiting or running."""
        return not self._queue and not self._running

    def submit(
        self, work: Callable[[], T], on_result: Callable[[T | RemoteProtocolError], None], *, small: bool, size: int = 0
    ) -> None:
        """Run ``work`` soon, and pass its result, or the `RemoteProtocolError` that it raises, to ``on_result``.

        Args:
            work: what to run, perhaps in the thread.
            on_result: called on the loop, in the order of the calls.
            small: whether the job is quick enough to run on the event loop.
            size: bytes that the job keeps in memory.
        """
        self._queue.append(_Job(work, on_result, small, size))
        self._waiting_bytes += size
        self._wake.set()

    async def run(self) -> None:
        """Work until cancelled. Any other exception from a job or its callback ends it."""
        loop = asyncio.get_running_loop()
        while True:
            await self._wake.wait()
            self._wake.clear()
            while self._queue:
                batch = [self._queue.popleft() for _ in range(min(_MAX_JOBS_PER_BATCH, len(self._queue)))]
                self._running = len(batch)
                if len(batch) == 1 and batch[0].small:
                    results = _run_jobs(batch)
                else:
                    results = await loop.run_in_executor(self._executor, _run_jobs, batch)
                for job, result in zip(batch, results, strict=True):
                    self._running -= 1
                    self._release(job.size)
                    job.on_result(result)
                # Free these now: each may be as large as the model, and the next job may not come soon.
                del batch, results, job, result


def _run_jobs(batch: Sequence[_Job]) -> list[Any]:
    results: list[Any] = []
    for job in batch:
        try:
            results.append(job.work())
        except RemoteProtocolError as error:
            results.append(error)
    return results
