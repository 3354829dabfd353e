"""Wake the state machine at its next deadline."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from fleetfed.shared.clock import Milliseconds


class DeadlineTimer:
    """Follows a deadline that any event can move.

    Args:
        next_deadline: returns the deadline in unix milliseconds; None for never.
        clock: returns the time in unix milliseconds.
        fire: called when the deadline has come.
    """

    def __init__(
        self,
        next_deadline: Callable[[], Milliseconds | None],
        clock: Callable[[], Milliseconds],
        fire: Callable[[], None],
    ) -> None:
        self._next_deadline = next_deadline
        self._clock = clock
        self._fire = fire
        self._deadline: Milliseconds | None = None
        self._changed = asyncio.Event()

    def update(self) -> None:
        """Restart the wait if the deadline has moved."""
        if self._next_deadline() != self._deadline:
            self._changed.set()

    async def run(self) -> None:
        """Work until cancelled."""
        while True:
            self._deadline = self._next_deadline()
            seconds = None
            if self._deadline is not None:
                seconds = max(0, self._deadline - self._clock()) / 1000
            try:
                async with asyncio.timeout(seconds):
                    await self._changed.wait()
                    self._changed.clear()
            except TimeoutError:
                self._fire()
