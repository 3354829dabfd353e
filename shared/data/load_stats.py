"""This process's statistics on loading examples, independent of the trainer that loads them."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final


@dataclass(slots=True)
class LoadStats:
    """Statistics of the data loads so far.

    Attributes:
        seconds: the total duration of all finished loads. It does not count as training time.
        is_active: whether a load is in progress.
        left_out: `Intake.unusable` and `Intake.is_full` of the last load; None if there was none.
    """

    seconds: float = 0.0
    is_active: bool = False
    left_out: tuple[int, bool] | None = None

    @contextmanager
    def timed(self) -> Iterator[None]:
        """Time a load, which may be nested in another."""
        origin = time.monotonic() - self.seconds
        was_active = self.is_active
        self.is_active = True
        try:
            yield
        finally:
            self.seconds = time.monotonic() - origin
            self.is_active = was_active


LOAD_STATS: Final = LoadStats()
