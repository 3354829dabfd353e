"""Decide whether devices should cache the outputs of a frozen base."""

from __future__ import annotations

from typing import Final

USUAL_FEATURES: Final = 1 << 18
"""The limit for a model that could pool its features. An object detector cannot."""
_MIN_WORK: Final = 100_000
_WORK_PER_FEATURE: Final = 50
"""Reading an example from the cache takes as long as `_MIN_WORK` multiplications, or this many for each value."""
_MIN_SHARE: Final = 0.25
"""The part of a forward pass below which a base saves too little for the disk that it takes."""


def reason_not_to_cache(size: int, work: float, total_work: float, most: int = USUAL_FEATURES) -> str:
    """Return why a cache is not worth its disk space, or an empty string if it is.

    Args:
        size: the number of the base's output values for one example.
        work: the base's multiplications for one example.
        total_work: those of the whole forward pass.
        most: the largest size.
    """
    if size > most:
        return (
            f"its outputs take {4 * size:,} bytes per example, and the limit is {4 * most:,}. "
            "End it with a pooling layer"
        )
    if work < max(_MIN_WORK, _WORK_PER_FEATURE * size):
        return "it takes no longer than reading its outputs from a cache"
    if work < _MIN_SHARE * total_work:
        return "it is only a small part of the model's work"
    return ""
