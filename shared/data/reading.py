"""What this process reports about reading its examples, whichever trainer reads them."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final


@dataclass(slots=True)
class Reading:
    """The readings so far.

    Attributes:
        seconds: the duration of all that have ended. It does not count as training time.
        is_active: whether one is in progress.
        left_out: `Intake.unusable` and `Intake.is_full` of the last one; None if there was none.
    """

    seconds: float = 0.0
    is_active: bool = False
    left_out: tuple[int, bool] | None = None

    @contextmanager
    def timed(self) -> Iterator[None]:
        """Measure a reading, which may be part of another."""
        origin = time.monotonic() - self.seconds
        was_active = self.is_active
        self.is_active = True
        try:
            yield
        finally:
            self.seconds = time.monotonic() - origin
            self.is_active = was_active


READING: Final = Reading()
