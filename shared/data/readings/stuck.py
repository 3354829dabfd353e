"""Recognize a sensor that repeats one value for much longer than it usually does."""

from __future__ import annotations

from typing import Final

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.model.arrays import Array

_MIN_VALUE_CHANGES_TO_JUDGE: Final = 20
"""A channel with fewer changes may be a set point, and is never stuck."""
_MIN_OCCURRENCES_OF_USUAL_PAUSE: Final = 3
"""A *pause* is a run of equal values. One that occurred this often is normal, as when a machine stops at night."""
_STUCK_TO_USUAL_PAUSE_RATIO: Final = 4


def is_switch(values: Array) -> bool:
    """Return whether a channel has at most two values. Such a switch may keep its value for any length of time."""
    return bool(np.isin(values, (values.min(), values.max())).all())


def find_stuck(values: Array, window: int, is_declared: NDArray[np.bool_]) -> tuple[int, NDArray[np.bool_]]:
    """Return the number of equal rows after which a channel is stuck (0 for never), and a mask of the stuck rows.

    Args:
        values: the channel's consecutive values, shape (n,). Missing ones are NaN.
        window: the number of rows in a window. A shorter pause never counts as stuck.
        is_declared: the rows that the owner has labeled as normal or with a class. Pauses there count as usual.
    """
    is_known = np.isfinite(values)
    is_stuck = np.zeros(len(values), np.bool_)
    changes = np.flatnonzero(np.diff(values[is_known])) + 1
    if len(changes) < _MIN_VALUE_CHANGES_TO_JUDGE or is_switch(values[is_known]):
        return 0, is_stuck
    pauses = np.diff(changes, prepend=0, append=is_known.sum()).astype(np.intp)
    # The last pause has not ended, and must not raise its own limit.
    usual_pause = np.sort(pauses[:-1])[-_MIN_OCCURRENCES_OF_USUAL_PAUSE]
    declared_pause = np.add.reduceat(is_declared[is_known], np.insert(changes, 0, 0), dtype=np.intp).max()
    limit = max(window, _STUCK_TO_USUAL_PAUSE_RATIO * int(max(usual_pause, declared_pause)))
    is_stuck[is_known] = np.repeat(pauses >= limit, pauses)
    return limit, is_stuck
