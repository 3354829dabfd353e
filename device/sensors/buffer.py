"""One channel's readings in memory. Only the last one of each period is kept, however many arrive."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

import numpy as np

from fleetfed.shared.data.readings.payloads import Cause, SkippedError
from fleetfed.shared.data.readings.recording import READING
from fleetfed.shared.data.readings.windows import row_of
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.series import Series

BURST: Final = 100_000
"""The periods of history that a channel may deliver at once."""
_SLOWEST_REFILL: Final = 0.01
"""Readings per second. A long period is stored again with each write."""
_LATE: Final = 10.0
"""Seconds by which a result may follow its row."""

Window = tuple[Series, int]
"""A model's series, and the rows that it takes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Demand:
    """What the models need of a channel. The defaults apply while no model takes it.

    Attributes:
        period: the shortest period, in seconds.
        low, high: the widest valid range.
        span: the seconds that a result looks back.
    """

    period: float = 1.0
    low: float = -math.inf
    high: float = math.inf
    span: float = 0.0

    @classmethod
    def of(cls, name: str, windows: Iterable[Window]) -> Demand:
        """Return the demand of the released model and of the one in training."""
        periods = []
        ranges = []
        spans = []
        for series, rows in windows:
            if name in series.names:
                channel = series.channels[series.names.index(name)]
                periods.append(series.period)
                ranges += list(channel.range)
                spans.append((rows + 1) * series.period + channel.max_gap + _LATE)
        if not periods:
            return cls()
        return cls(period=min(periods), low=min(ranges), high=max(ranges), span=max(spans))


class Buffer:
    """The readings that are not stored yet, and those that the next results need.

    Args:
        demand: what the models need.
        stored: recent readings from the store, as an array of `READING`.
    """

    def __init__(self, demand: Demand, stored: Array | None = None) -> None:
        self._demand = demand
        self._unsaved: dict[int, tuple[float, float]] = {}
        self._saved = np.empty(0, READING) if stored is None else stored
        self._recent: dict[int, tuple[float, float]] = {}
        self._allowance = float(BURST)
        self._refilled = 0.0

    def add(self, time: float, value: float, now: float) -> bool:
        """Keep a reading, and return whether that takes more memory. Times are Unix seconds.

        Raises:
            SkippedError: readings with changing times have arrived at more than twice the model's rate for long.
        """
        row = row_of(time, self._demand.period)
        is_new = row not in self._unsaved
        if is_new:
            self._spend(now)
        if is_new or time >= self._unsaved[row][0]:
            self._unsaved[row] = time, value
        is_latest = row not in self._recent or time >= self._recent[row][0]
        if is_latest and time >= now - self._demand.span:
            self._recent[row] = time, value
        return is_new

    def _spend(self, now: float) -> None:
        refill = max(now - self._refilled, 0) * max(2 / self._demand.period, _SLOWEST_REFILL)
        self._allowance = min(self._allowance + refill, BURST)
        self._refilled = now
        if self._allowance < 1:
            raise SkippedError(Cause.FLOOD)
        self._allowance -= 1

    def unsaved(self) -> Array:
        """Return the readings that are not stored yet, as an array of `READING`."""
        return np.array(list(self._unsaved.values()), READING)

    def take_unsaved(self) -> Array:
        """Return `unsaved`, and treat those readings as stored."""
        taken = self.unsaved()
        self._unsaved = {}
        return taken

    def recent(self, now: float) -> Array:
        """Return the readings that a result may need now, and forget older ones."""
        oldest = now - self._demand.span
        self._recent = {row: each for row, each in self._recent.items() if each[0] >= oldest}
        self._saved = self._saved[self._saved["time"] >= oldest]
        return np.concatenate([self._saved, np.array(list(self._recent.values()), READING)])
