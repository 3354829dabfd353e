"""Clocks and time formatting. No other module reads the system clocks."""

from __future__ import annotations

import time
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from typing import Final

DAY: Final = 86_400_000
"""Milliseconds of a day."""
_LAST_YEAR: Final = 9999
# macOS has no CLOCK_BOOTTIME. Its CLOCK_MONOTONIC counts the time asleep, which that of Linux does not.
_STEADY: Final = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def unix_ms() -> int:
    """Return the wall clock's time in unix milliseconds; people and NTP may set it."""
    return time.time_ns() // 1_000_000


def steady_ms() -> int:
    """Return milliseconds of a clock that is never set, and that keeps running while the machine is suspended."""
    return time.clock_gettime_ns(_STEADY) // 1_000_000


SHARING: Final = ContextVar("sharing", default=1)
"""Number of members that this process runs; each counts an equal part of its processor time."""


_of_children = 0.0


def add_processor_time(seconds: float) -> None:
    """Add a child process's CPU time to this process's total."""
    global _of_children  # noqa: PLW0603
    _of_children += seconds


def processor_seconds() -> float:
    """Return the CPU time that this process has used."""
    return time.process_time_ns() / 1e9 + _of_children


def processor_ms() -> int:
    """Return the milliseconds of CPU time that this process has used for one member."""
    return int(1000 * processor_seconds()) // SHARING.get()


class ProcessorMeter:
    """Divides the processor time of this process among the calls of `take`."""

    def __init__(self) -> None:
        self._taken = 0

    def take(self) -> int:
        """Return the milliseconds since the last call, or since the process started."""
        before = self._taken
        self._taken = processor_ms()
        return self._taken - before


def to_datetime(at: int) -> datetime:
    """Convert unix milliseconds to UTC. `datetime.fromtimestamp` fails after 2038 on 32-bit systems."""
    return datetime(1970, 1, 1, tzinfo=UTC) + timedelta(milliseconds=at)


def format_time(at: int) -> str:
    """Format a time in unix milliseconds for people.

    >>> format_time(1_790_000_000_000)
    '2026-09-21 14:13:20 UTC'
    """
    try:
        return f"{to_datetime(at):%Y-%m-%d %H:%M:%S} UTC"
    except OverflowError:
        return f"after the year {_LAST_YEAR}"


def format_duration(milliseconds: int) -> str:
    """Format a duration for people, in its largest unit.

    >>> format_duration(40_000), format_duration(1_200_000), format_duration(93_600_000), format_duration(-864_000_000)
    ('40 s', '20 min', '26 h', '10 days')
    """
    seconds = abs(milliseconds) / 1000
    for unit, size, until in (("s", 1, 120), ("min", 60, 7200), ("h", 3600, 172_800)):
        if seconds < until:
            return f"{seconds / size:.0f} {unit}"
    return f"{seconds / 86_400:.0f} days"


def format_countdown(milliseconds: int) -> str:
    """Format the time that is left for people, in its two largest units.

    >>> format_countdown(8_200), format_countdown(200_000), format_countdown(7_300_000)
    ('8 s', '3 min 20 s', '2 h 1 min')
    """
    seconds = round(milliseconds / 1000)
    if seconds < 60:
        return f"{seconds} s"
    if seconds < 3600:
        return f"{seconds // 60} min {seconds % 60} s"
    return f"{seconds // 3600} h {seconds % 3600 // 60} min"
