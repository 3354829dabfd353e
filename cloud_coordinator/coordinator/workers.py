"""Compute a round's expensive tasks outside the event loop: in a thread, in processes, or on a Dask cluster.

Tasks are pure functions, so one whose worker fails is simply computed again. Workers receive the round's secret, and
their results are not checked. They belong to the coordinator's trust (`docs/how-to/workers.md`).
"""

from __future__ import annotations

import asyncio
import logging
import multiprocessing
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Annotated, Final, TypeVar
from urllib.parse import urlsplit

from fleetfed.shared.clock import add_processor_time
from fleetfed.shared.errors import ConfigError, RejectReason, RemoteProtocolError
from fleetfed.shared.schema import Length, Range
from fleetfed.shared.system import extras, priority

_log = logging.getLogger(__name__)

T = TypeVar("T")

_WORTH_PROCESSES: Final = 1.0
"""Estimated seconds of work in a round from which processes pay for their start."""
_MAX_PROCESSES: Final = 8
"""Upper limit of the default number of processes. A container may see many more cores than it can use."""
_ON_CLUSTER: Final = 32
"""Tasks that are submitted to a cluster at a time. Each takes a thread, and a service may be limited to 64."""
_ATTEMPTS: Final = 3
"""Executors that may fail in one round before the coordinator computes the rest of it alone."""
_PATIENCE: Final = 30.0
"""Seconds that a task may take, in addition to ten times the round's estimated work, before it counts as lost."""
_GAP: Final = 0.005
"""Seconds between two results of workers, in which the event loop is free for commands."""
_CONNECT: Final = 5.0
"""Seconds to wait for a Dask scheduler."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerConfig:
    """The settings of the workers that verify proposals and sum masks.

    Attributes:
        processes: The maximum number of worker processes. They run only during large rounds. 0 means one per core, up
            to 8.
        dask: The address of a Dask scheduler, such as ``tls://dask.example:8786``. Its cluster replaces the processes.
            The cluster receives each round's secret, so protect it like the coordinator.
    """

    processes: Annotated[int, Range(0, 1024)] = 0
    dask: Annotated[str, Length(0, 1000)] = ""

    def __post_init__(self) -> None:
        if not self.dask:
            return
        try:
            address = urlsplit(self.dask)
            if address.scheme not in ("tcp", "tls") or not address.hostname or address.port == 0:
                raise ValueError(self.dask)
        except ValueError as error:
            raise ConfigError(f"`dask` must be an address such as tls://HOST:8786, not {self.dask!r}") from error
        if address.scheme != "tls" and address.hostname not in ("localhost", "127.0.0.1", "::1"):
            raise ConfigError(
                f"`dask` is {self.dask!r}, which would send each round's secret over the network unencrypted. Use "
                "tls://HOST:PORT, or tcp://127.0.0.1:PORT for a cluster on this machine"
            )
        extras.require("dask", "distributed", purpose="the setting `dask`")


class Workers:
    """The workers of one round. They start when the round needs them, and stop when it ends."""

    def __init__(self, config: WorkerConfig) -> None:
        self._config = config
        self._size = _ON_CLUSTER if config.dask else config.processes or min(os.cpu_count() or 1, _MAX_PROCESSES)
        self._seconds = 0.0
        self._attempts = 0
        self._closed = False
        self._one_thread, self._one_result = asyncio.Lock(), asyncio.Lock()
        # Starting, using and stopping an executor all block, so each task has a thread that waits for it.
        self._waiters = ThreadPoolExecutor(self._size, thread_name_prefix="workers")
        self._lock = threading.Lock()
        self._executor: Executor | None = None
        self._stack = ExitStack()

    async def run(self, task: Callable[[], T], *, seconds: float) -> T:
        """Return the result of a task.

        Args:
            task: A pure function that can be pickled, like its result.
            seconds: An estimate of its processor time.

        Raises:
            RemoteProtocolError: The task's own, or `LATE` if the round has ended.
        """
        self._check_open()
        self._seconds += seconds
        done = None
        if self._config.dask or self._seconds >= _WORTH_PROCESSES:
            done = await asyncio.get_running_loop().run_in_executor(self._waiters, self._delegate, task)
        if done is None:
            # More threads would only compete with the event loop for the interpreter's lock.
            async with self._one_thread:
                self._check_open()
                done = await asyncio.to_thread(task), 0.0
        else:
            # Storing a result blocks the event loop. The gap keeps a command from waiting behind many results.
            async with self._one_result:
                await asyncio.sleep(_GAP)
        result, used = done
        add_processor_time(used)
        self._check_open()
        return result

    def close(self) -> None:
        """Drop the tasks that have not begun, and stop the workers in the background."""
        if self._closed:
            return
        self._closed = True
        if self._executor is not None:
            threading.Thread(target=self._stop, args=(self._executor,)).start()
        self._waiters.shutdown(wait=False)

    def _check_open(self) -> None:
        if self._closed:
            raise RemoteProtocolError(RejectReason.LATE, "the round is over, and its secret was destroyed")

    def _delegate(self, task: Callable[[], T]) -> tuple[T, float] | None:
        """Return a task's result and processor seconds from a worker; None if no worker delivered them."""
        executor = None
        try:
            if (executor := self._start()) is not None and not self._closed:
                return executor.submit(_Opaque(_timed, task)).result(_PATIENCE + 10 * self._seconds)
        except RemoteProtocolError:
            raise
        except Exception as error:  # noqa: BLE001 - executors fail in many ways; a task's own error recurs in the thread
            if not self._closed:
                where = self._config.dask or "a worker process"
                _log.warning("%s failed, so the coordinator computes the task itself: %r", where, error)
            self._stop(executor)
        finally:
            # `close` misses an executor that was still starting.
            if self._closed:
                self._stop(executor)
        return None

    def _start(self) -> Executor | None:
        """Return the executor, which is started if necessary; None if there will be no other in this round."""
        with self._lock:
            if self._executor is None and not self._closed and self._attempts < _ATTEMPTS:
                self._attempts += 1
                address = self._config.dask
                self._executor = self._stack.enter_context(_cluster(address) if address else _processes(self._size))
            return self._executor

    def _stop(self, executor: Executor | None) -> None:
        """Stop an executor, unless it was already replaced."""
        with self._lock:
            if executor is not self._executor:
                return
            self._executor, stack = None, self._stack.pop_all()
        stack.close()


class _Opaque(partial[T]):
    """A task whose arguments are never printed. Dask logs the tasks that fail."""

    def __repr__(self) -> str:
        return "<fleetfed task>"


def _timed(task: Callable[[], T]) -> tuple[T, float]:
    began = time.thread_time()
    return task(), time.thread_time() - began


@contextmanager
def _processes(count: int) -> Iterator[Executor]:
    # A forked process would inherit the coordinator's signing key, connections and locks.
    pool = ProcessPoolExecutor(count, multiprocessing.get_context("spawn"), initializer=_become_worker)
    try:
        yield pool
    finally:
        pool.shutdown(wait=False, cancel_futures=True)


def _become_worker() -> None:
    """Leave the processor and Ctrl-C to the coordinator, and exit if it is killed."""
    # Tasks use no linear algebra, and numpy would start a thread per core when they import it.
    os.environ["OPENBLAS_NUM_THREADS"] = "1"
    priority.lower(10)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    parent = multiprocessing.parent_process()
    assert parent is not None

    def follow() -> None:
        parent.join()
        os._exit(1)

    threading.Thread(target=follow, daemon=True).start()


@contextmanager
def _cluster(address: str) -> Iterator[Executor]:
    from distributed import Client

    with Client(address, timeout=_CONNECT, set_as_default=False) as client:
        yield client.get_executor(pure=False)
