"""Clocks and time formatting. No other module reads the system clocks."""

from __future__ import annotations

import time
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from typing import Final, TypeAlias

Milliseconds: TypeAlias = int
"""A duration, or the reading of a clock. Unless its docstring names another clock, a point in time is unix time."""

DAY_MS: Final = 86_400_000
_MAX_YEAR: Final = 9999
# macOS has no CLOCK_BOOTTIME, but its CLOCK_MONOTONIC includes time spent suspended, unlike Linux's.
_STEADY_CLOCK_ID: Final = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def unix_ms() -> int:
    """Return the wall-clock time in unix milliseconds. A user or NTP may change this clock."""
    return time.time_ns() // 1_000_000


def steady_ms() -> int:
    """Return milliseconds of a clock that is never set, and that keeps running while the machine is suspended."""
    return time.clock_gettime_ns(_STEADY_CLOCK_ID) // 1_000_000


MEMBERS_PER_PROCESS: Final = ContextVar("sharing", default=1)
"""Each member that this process runs is charged an equal share of its CPU time."""


_child_cpu_seconds = 0.0


def add_processor_time(seconds: float) -> None:
    """Add a child process's CPU time to this process's total."""
    global _child_cpu_seconds  # noqa: PLW0603
    _child_cpu_seconds += seconds


def processor_seconds() -> float:
    """Return the CPU time that this process has used."""
    return time.process_time_ns() / 1e9 + _child_cpu_seconds


def processor_ms() -> int:
    """Return the milliseconds of CPU time that this process has used for one member."""
    return int(1000 * processor_seconds()) // MEMBERS_PER_PROCESS.get()


class ProcessorMeter:
    """Measures this process's CPU time between calls of `take`."""

    def __init__(self) -> None:
        self._last_reading_ms = 0

    def take(self) -> Milliseconds:
        """Return the milliseconds since the last call, or since the process started."""
        previous_ms = self._last_reading_ms
        self._last_reading_ms = processor_ms()
        return self._last_reading_ms - previous_ms


def to_datetime(at: Milliseconds) -> datetime:
    """Convert unix milliseconds to UTC. `datetime.fromtimestamp` fails after 2038 on 32-bit systems."""
    return datetime(1970, 1, 1, tzinfo=UTC) + timedelta(milliseconds=at)


def format_time(at: Milliseconds) -> str:
    """Format a time in unix milliseconds for display.

    >>> format_time(1_790_000_000_000)
    '2026-09-21 14:13:20 UTC'
    """
    try:
        return f"{to_datetime(at):%Y-%m-%d %H:%M:%S} UTC"
    except OverflowError:
        return f"after the year {_MAX_YEAR}"


def format_duration(milliseconds: int) -> str:
    """Format a duration for display, in its largest unit.

    >>> format_duration(40_000), format_duration(1_200_000), format_duration(93_600_000), format_duration(-864_000_000)
    ('40 s', '20 min', '26 h', '10 days')
    """
    seconds = abs(milliseconds) / 1000
    for unit, unit_seconds, limit_seconds in (("s", 1, 120), ("min", 60, 7200), ("h", 3600, 172_800)):
        if seconds < limit_seconds:
            return f"{seconds / unit_seconds:.0f} {unit}"
    return f"{seconds / 86_400:.0f} days"


def format_countdown(milliseconds: int) -> str:
    """Format a remaining time for display, in its two largest units.

    >>> format_countdown(8_200), format_countdown(200_000), format_countdown(7_300_000)
    ('8 s', '3 min 20 s', '2 h 1 min')
    """
    seconds = round(milliseconds / 1000)
    if seconds < 60:
        return f"{seconds} s"
    if seconds < 3600:
        return f"{seconds // 60} min {seconds % 60} s"
    return f"{seconds // 3600} h {seconds % 3600 // 60} min"
