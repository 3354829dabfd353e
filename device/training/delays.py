"""Measure the time that a device's work takes but that is not training time."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple


class Delays(NamedTuple):
    """Times in milliseconds.

    Attributes:
        waiting: for the training process to start, or to finish the work of another task.
        reading: for the examples.
    """

    waiting: int = 0
    reading: int = 0

    def since(self, earlier: Delays) -> Delays:
        """Return what was added to ``earlier``."""
        return Delays(self.waiting - earlier.waiting, self.reading - earlier.reading)


class DelayMeter:
    """Adds up the delays of one task. One thread at a time may add, and any thread may call `total`."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._waited = 0.0
        self._read = 0.0
        self._waiting_since: float | None = None

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Count the time of a block as waiting."""
        self._waiting_since = time.monotonic()
        try:
            yield
        finally:
            with self._lock:
                self._waited += self.current_wait()
                self._waiting_since = None

    def current_wait(self) -> float:
        """Return the seconds of the wait in progress; 0 if there is none."""
        if self._waiting_since is None:
            return 0.0
        return time.monotonic() - self._waiting_since

    def add_reading(self, seconds: float) -> None:
        """Count a reading, unless it is part of a wait. A custom trainer may read while it is created."""
        if self._waiting_since is None:
            self._read += seconds

    def total(self) -> Delays:
        """Return all delays so far, including a wait in progress."""
        with self._lock:
            waited = self._waited + self.current_wait()
        return Delays(round(1000 * waited), round(1000 * self._read))
