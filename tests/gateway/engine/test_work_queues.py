"""Covers gateway/engine/work_queues.py: jobs run in order and in few batches, and a full queue holds senders back."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import asynccontextmanager
from typing import Any

import pytest
from fleetfed_testing.gateway_harness import GatewayHarness
from fleetfed_testing.waiting import PATIENCE

from fleetfed.gateway.engine.work_queues import MAX_QUEUED_BYTES, WorkQueue
from fleetfed.shared.errors import RejectReason, RemoteProtocolError


class Counting(ThreadPoolExecutor):
    """An executor that counts its batches."""

    trips = 0

    def submit(self, *args: Any, **kwargs: Any) -> Future[Any]:
        self.trips += 1
        return super().submit(*args, **kwargs)


@asynccontextmanager
async def working(worker: WorkQueue) -> AsyncIterator[asyncio.Task[None]]:
    task = asyncio.create_task(worker.run())
    try:
        yield task
    finally:
        task.cancel()


async def rest(worker: WorkQueue) -> None:
    """Return once the last job is done, since jobs run in order."""
    done = asyncio.Event()
    worker.submit(lambda: None, lambda _: done.set(), small=True)
    await done.wait()


async def test_single_small_job_runs_on_the_event_loop() -> None:
    executor, where = Counting(1), list[str]()
    worker = WorkQueue(executor)
    async with working(worker):
        for small in (True, False):
            done = asyncio.Event()
            worker.submit(lambda: where.append(threading.current_thread().name), lambda _, e=done: e.set(), small=small)  # type: ignore[misc]
            await done.wait()
    assert where[0] == threading.main_thread().name != where[1]
    assert executor.trips == 1


async def test_jobs_are_batched_into_few_executor_calls_and_keep_their_order() -> None:
    executor, done = Counting(1), list[object]()
    worker = WorkQueue(executor)
    async with working(worker):
        for number in range(100):
            worker.submit(lambda number=number: number, done.append, small=True)  # type: ignore[misc]
        await rest(worker)
    assert done == list(range(100))
    assert executor.trips <= 4


async def test_job_rejection_reaches_its_callback_without_affecting_other_jobs() -> None:
    def reject() -> None:
        raise RemoteProtocolError(RejectReason.OUT_OF_RANGE)

    worker, done = WorkQueue(Counting(1)), list[Any]()
    async with working(worker):
        worker.submit(lambda: 1, done.append, small=True)
        worker.submit(reject, done.append, small=True)
        worker.submit(lambda: 3, done.append, small=True)
        await rest(worker)
    assert (done[0], done[2]) == (1, 3)
    assert done[1].reason is RejectReason.OUT_OF_RANGE


async def test_unexpected_job_exception_terminates_the_work_queue() -> None:
    worker = WorkQueue(Counting(1))
    async with working(worker) as task:
        worker.submit(lambda: 1 / 0, lambda _: None, small=True)
        with pytest.raises(ZeroDivisionError):
            await task


async def test_full_work_queue_applies_backpressure_to_senders() -> None:
    worker, gate = WorkQueue(Counting(1)), threading.Event()
    async with working(worker):
        worker.submit(gate.wait, lambda _: None, small=False, size=MAX_QUEUED_BYTES)
        held = asyncio.create_task(worker.wait_for_space())
        for _ in range(10):
            await asyncio.sleep(0)
        assert not held.done()
        gate.set()
        await asyncio.wait_for(held, PATIENCE)
        await worker.wait_for_space()


async def test_draining_ends_when_a_publication_has_just_finished(gateway: GatewayHarness) -> None:
    publication = gateway.executor._spawn(gateway.above.publish("topic", b""))
    while not publication.done():  # noqa: ASYNC110 - awaiting the task would run its callbacks first
        await asyncio.sleep(0)
    await gateway.executor.drain()
    assert not gateway.executor._tasks
