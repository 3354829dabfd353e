"""Decide which old readings a full store keeps. Pure.

The newer half of a machine's readings is kept complete. The older half becomes an even sample of all days, because a
calibration from the last hours alone would raise an alarm at every other time of day.
"""

from __future__ import annotations

import math
from typing import Final

import numpy as np

from fleetfed.shared.model.arrays import Array

_MIN_BLOCK_SECONDS: Final = 600.0
_MIN_BLOCK_PERIODS: Final = 200
_GOLDEN_RATIO: Final = (1 + math.sqrt(5)) / 2
"""The fractional parts of its multiples are spread evenly, and align with no cycle of a machine."""


def drop_priority(times: Array, period: float) -> Array:
    """Return a number from 0 to 1 for each Unix time. It is equal within a block of time, so windows stay whole."""
    block_seconds = max(_MIN_BLOCK_SECONDS, _MIN_BLOCK_PERIODS * period)
    return np.asarray(times // block_seconds * _GOLDEN_RATIO % 1)


def survives_thinning(times: Array, period: float, capacity_seconds: float) -> Array:
    """Estimate which Unix times a store keeps if it has room for this many seconds of readings."""
    if not len(times) or np.ptp(times) <= capacity_seconds:
        return np.ones(len(times), np.bool_)
    half = capacity_seconds / 2
    is_sampled = drop_priority(times, period) < half / (np.ptp(times) - half)
    return np.asarray(is_sampled | (times >= times.max() - half))
