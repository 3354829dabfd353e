"""Cut a recording into windows. Training, results and simulations all use `Grid`, so they cannot differ.

Row k is at the Unix time ``k * period``. It holds each channel's last valid reading up to that time, or NaN if that
reading is older than the channel's ``max_gap``.
"""

from __future__ import annotations

import math
from typing import Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.data.readings.recording import READING, Recording
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.series import Channel, Series

Rows = NDArray[np.int64]
"""Numbers of rows."""

_ROUNDING: Final = 1e-5
"""Seconds by which a reading may follow its row. Neither a time nor a period is exact in binary."""


def row_of(time: float, period: float) -> int:
    """Return the number of the first row that can hold a reading from this Unix time."""
    return math.ceil((time - _ROUNDING) / period)


class Grid:
    """The rows of one machine."""

    def __init__(self, series: Series, recording: Recording) -> None:
        self._channels = [_Held(each, recording, series.period) for each in series.channels]

    def values(self, rows: Rows) -> NDArray[np.float32]:
        """Return the values of some rows, of shape (*rows.shape, channels). A missing value is NaN."""
        return np.stack([channel.at(rows) for channel in self._channels], axis=-1)

    def windows(self, ends: Rows, size: int) -> NDArray[np.float32]:
        """Return the windows that end in some rows, of shape (n, size, channels)."""
        return self.values(ends[:, None] + np.arange(1 - size, 1))

    def recorded_rows(self, most: int, index: int = 0) -> Rows:
        """Return the latest rows in which one channel has a value, in order. A gap of years costs nothing."""
        channel = self._channels[index]
        latest = max(int(each.first[-1]) for each in self._channels)
        following = np.append(channel.first[1:], latest + 1)
        lengths = np.minimum(channel.last + 1, following) - channel.first
        is_recent = np.cumsum(lengths[::-1])[::-1] <= most
        starts = channel.first[is_recent]
        lengths = lengths[is_recent].astype(np.intp)
        earlier = np.cumsum(lengths) - lengths
        rows: Rows = np.repeat(starts - earlier, lengths) + np.arange(lengths.sum())
        return rows


class _Held:
    """One channel's valid readings in order of time, each with the first and the last row that may hold it."""

    def __init__(self, channel: Channel, recording: Recording, period: float) -> None:
        readings = recording.readings.get(channel.name, np.zeros(0, READING))
        low, high = np.array(channel.range, np.float32)
        readings = readings[(readings["value"] >= low) & (readings["value"] <= high)]
        readings = readings[np.argsort(readings["time"], kind="stable")]
        first = np.ceil((readings["time"] - _ROUNDING) / period).astype(np.int64)
        last = np.floor((readings["time"] + channel.max_gap + _ROUNDING) / period).astype(np.int64)
        # An entry that no row holds comes first, so that every row follows some entry.
        never = -(1 << 60)
        self.first: Rows = np.insert(first, 0, never)
        self.last: Rows = np.insert(last, 0, never - 1)
        self._values = np.insert(readings["value"], 0, np.nan)

    def at(self, rows: Rows) -> Array:
        latest = np.searchsorted(self.first, rows, side="right") - 1
        return np.where(rows <= self.last[latest], self._values[latest], np.float32(np.nan))
