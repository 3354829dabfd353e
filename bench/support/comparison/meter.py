"""Measure what a run costs one device and the servers."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Coroutine, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from bench.support.comparison.job import TIMEOUT
from bench.support.counting_proxy import CountingProxy
from bench.support.process_usage import combined_mb, process_tree, resident_mb, tree_cpu_seconds

_SAMPLE_SECONDS = 0.025
_SAMPLES_PER_SCAN = 20


@dataclass(frozen=True, kw_only=True)
class Result:
    """A run's final weights and its costs. Bytes and CPU times count from the start of the processes."""

    weights: NDArray[np.float32]
    seconds: float
    bytes_up: int
    bytes_down: int
    device_cpu_seconds: float
    server_cpu_seconds: float
    device_peak_mb: float


class _PeakMemory:
    """Samples the memory of a process tree."""

    def __init__(self) -> None:
        self.mb = 0.0

    async def watch(self, pid: int) -> None:
        previous = 0.0
        while True:
            tree = process_tree(pid)
            for _ in range(_SAMPLES_PER_SCAN):
                resident = resident_mb(tree)
                # The exact figure is slow to read, so it is skipped unless it could be a new peak.
                if resident > self.mb and abs(resident - previous) > 1:
                    self.mb = max(self.mb, combined_mb(tree))
                    previous = resident
                await asyncio.sleep(_SAMPLE_SECONDS)


async def measure(
    training: Coroutine[Any, Any, NDArray[np.float32]], *, link: CountingProxy, device: int, servers: Sequence[int]
) -> Result:
    """Measure until ``training`` returns the final weights. ``device`` and ``servers`` are process ids."""
    began = time.monotonic()
    peak = _PeakMemory()
    async with asyncio.timeout(TIMEOUT), asyncio.TaskGroup() as tasks:
        watcher = tasks.create_task(peak.watch(device))
        weights = await training
        watcher.cancel()
    return Result(
        weights=weights,
        seconds=time.monotonic() - began,
        bytes_up=link.up,
        bytes_down=link.down,
        device_cpu_seconds=tree_cpu_seconds(device),
        server_cpu_seconds=sum(map(tree_cpu_seconds, servers)),
        device_peak_mb=peak.mb,
    )
