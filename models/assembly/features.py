"""Decide whether devices should cache the outputs of a frozen base."""

from __future__ import annotations

from typing import Final

DEFAULT_MAX_FEATURES_PER_EXAMPLE: Final = 1 << 18
"""The limit on cached features per example, for models that could reduce them by pooling. Object detectors cannot."""
_CACHE_READ_MIN_MULTIPLICATIONS: Final = 100_000
_CACHE_READ_MULTIPLICATIONS_PER_FEATURE: Final = 50
"""Reading an example from the cache takes as long as this many multiplications per feature, or the minimum above."""
_MIN_BASE_FRACTION_OF_FORWARD_PASS: Final = 0.25
"""A base that does a smaller fraction of the forward pass saves too little time to justify the disk space."""


def reason_not_to_cache(
    size: int, work: float, total_work: float, max_size: int = DEFAULT_MAX_FEATURES_PER_EXAMPLE
) -> str:
    """Return why a cache is not worth its disk space, or an empty string if it is.

    Args:
        size: the number of the base's output values for one example.
        work: the base's multiplications for one example.
        total_work: the multiplications of the whole forward pass.
        max_size: the largest ``size`` that may be cached.
    """
    if size > max_size:
        return (
            f"its outputs take {4 * size:,} bytes per example, and the limit is {4 * max_size:,}. "
            "End it with a pooling layer"
        )
    if work < max(_CACHE_READ_MIN_MULTIPLICATIONS, _CACHE_READ_MULTIPLICATIONS_PER_FEATURE * size):
        return "it takes no longer than reading its outputs from a cache"
    if work < _MIN_BASE_FRACTION_OF_FORWARD_PASS * total_work:
        return "it is only a small part of the model's work"
    return ""
