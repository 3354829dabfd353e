"""Load from the store what a machine measured at this time on earlier days. A week would not fit in memory."""

from __future__ import annotations

import math
import zlib
from collections.abc import Mapping
from typing import Final

import numpy as np

from fleetfed.device.sensors.buffer import Buffer
from fleetfed.shared.data.readings.recording import Recording
from fleetfed.shared.data.readings.store import ReadingStore
from fleetfed.shared.data.readings.windows import Grid, day_lags
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.series import Series

_BLOCK_ROWS: Final = 512


class EarlierDays:
    """Computes `Grid.earlier_days` for a block of coming rows at once, so that the store is rarely read.

    Args:
        store: the open store.
        machine: the machine's name.
        keep_seconds: the age at which readings expire.
    """

    def __init__(self, store: ReadingStore, machine: str, keep_seconds: float) -> None:
        self._store = store
        self._machine = machine
        self._keep_seconds = keep_seconds
        self._series: Series | None = None
        self._rows = range(0)
        self._block: Array = np.empty(0)
        self._latest_needed = -math.inf

    def on_reading(self, time: float) -> None:
        """Drop the cached block if a new reading with this Unix time may belong in it."""
        if time < self._latest_needed:
            self._rows = range(0)

    def rows_at(self, row: int, series: Series, buffers: Mapping[str, Buffer]) -> Array:
        """Return the earlier days' values for the window that ends at ``row``, as `Grid.earlier_days` does.

        The shape is (1, 6, channels). A `StorageError` from the store propagates.
        """
        if row not in self._rows or series is not self._series:
            self._load(row, series, buffers)
        return self._block[None, row - self._rows.start]

    def _load(self, row: int, series: Series, buffers: Mapping[str, Buffer]) -> None:
        lags = day_lags(series).ravel().tolist()
        size = min(_BLOCK_ROWS, min(lags) + 1)
        # Stagger the blocks by machine, so that the machines do not all read the store in the same period.
        end = row + size - (row + zlib.crc32(self._machine.encode())) % size
        longest_gap = max(channel.max_gap for channel in series.channels)
        spans = [((row - 1 - lag) * series.period - longest_gap, (end - lag) * series.period) for lag in lags]
        stored = self._store.around(self._machine, spans)
        readings = {name: np.concatenate([stored[name], buffer.unsaved()]) for name, buffer in buffers.items()}
        grid = Grid(series, Recording(readings), self._keep_seconds)
        self._block = grid.earlier_days(np.arange(row, end, dtype=np.int64))
        self._series, self._rows = series, range(row, end)
        self._latest_needed = max(before for _, before in spans)
