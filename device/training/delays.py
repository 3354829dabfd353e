"""Measure the part of a device's work that does not count as training time."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from fleetfed.shared.clock import Milliseconds


class Delays(NamedTuple):
    """Time that does not count as training time.

    Attributes:
        waiting: time spent waiting for the training process to start, or to finish the work of another task.
        reading: time spent reading the examples.
    """

    waiting: Milliseconds = 0
    reading: Milliseconds = 0

    def since(self, earlier: Delays) -> Delays:
        """Return the delays since ``earlier``."""
        return Delays(self.waiting - earlier.waiting, self.reading - earlier.reading)


class DelayMeter:
    """Adds up the delays of one task. One thread at a time may add, and any thread may call `total`."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._waited_seconds = 0.0
        self._read_seconds = 0.0
        self._waiting_since: float | None = None

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Count the time of a block as waiting."""
        self._waiting_since = time.monotonic()
        try:
            yield
        finally:
            with self._lock:
                self._waited_seconds += self.current_wait()
                self._waiting_since = None

    def current_wait(self) -> float:
        """Return the seconds of the wait in progress; 0 if there is none."""
        if self._waiting_since is None:
            return 0.0
        return time.monotonic() - self._waiting_since

    def add_reading(self, seconds: float) -> None:
        """Count the time of a read, unless it is part of a wait. A custom trainer may read while it is created."""
        if self._waiting_since is None:
            self._read_seconds += seconds

    def total(self) -> Delays:
        """Return all delays so far, including a wait in progress."""
        with self._lock:
            waited = self._waited_seconds + self.current_wait()
        return Delays(round(1000 * waited), round(1000 * self._read_seconds))
